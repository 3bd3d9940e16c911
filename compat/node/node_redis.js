'use strict';
// Runs the test cases of workload.js with node-redis: its standalone client, using RESP3 (the default) or
// RESP2, or its cluster client. Each client is wrapped in an adapter, whose methods are listed at the top of
// workload.js.

const { createClient, createCluster, RESP_TYPES } = require('redis');
const { run } = require('./runner.js');
const { workload } = require('./workload.js');

const isCluster = (job) => job.client === 'node-redis-cluster';
const AS_BUFFER = { [RESP_TYPES.BLOB_STRING]: Buffer };

async function open(job, address, database) {
  const client = isCluster(job)
    ? createCluster({ rootNodes: [{ url: `redis://${address}` }] })
    : createClient({ url: `redis://${address}`, database, RESP: job.client.endsWith('resp2') ? 2 : 3 });
  // Ignore error events. They report lost connections, after which the client reconnects by itself.
  client.on('error', () => {});
  await client.connect();
  return isCluster(job) ? clusterAdapter(client, job) : standaloneAdapter(client);
}

function standaloneAdapter(client) {
  return adapter(client, {
    call: (_key, ...args) => client.sendCommand(args),
    callEntry: (args) => client.sendCommand(args),
    scan: (match) => scanNode(client, match),
    async listen(channel, pattern, onMessage) {
      const listener = client.duplicate();
      listener.on('error', () => {});
      await listener.connect();
      await listener.subscribe(channel, onMessage);
      await listener.pSubscribe(pattern, onMessage);
      return () => listener.destroy();
    },
  });
}

function clusterAdapter(cluster, job) {
  // The entry node is the node to which the client first connected.
  const entryNode = async () => cluster.nodeClient(cluster.masters.find((each) => each.address === job.entry));
  return adapter(cluster, {
    call: (key, ...args) => cluster.sendCommand(key, false, args),
    callEntry: async (args) => (await entryNode()).sendCommand(args),
    nodes: () => Promise.all(cluster.masters.map((each) => cluster.nodeClient(each))),
    async scan(match) {
      const parts = await Promise.all(cluster.masters.map(async (each) => scanNode(await cluster.nodeClient(each), match)));
      return parts.flat();
    },
  });
}

/**
 * Returns an adapter for `client`. The adapter has the client's own methods, the helper methods that are the
 * same for standalone and cluster clients, and the methods in `extra`.
 */
function adapter(client, extra) {
  const common = {
    setWith: (key, value, options) => client.set(key, value, toSetOptions(options)),
    getexWith: (key, options) => client.getEx(key, options.PERSIST ? { type: 'PERSIST' } : { type: 'EX', value: options.EX }),
    getBuffer: (key) => client.withTypeMapping(AS_BUFFER).get(key),
    zadd: (key, scores) => client.zAdd(key, Object.entries(scores).map(([value, score]) => ({ value, score }))),
    zunionstore: (destination, weights) =>
      client.zUnionStore(destination, Object.entries(weights).map(([key, weight]) => ({ key, weight }))),
    membersWithScores: async (key) => (await client.zRangeWithScores(key, 0, -1)).map(({ value, score }) => [value, score]),
    async popMin(key) {
      const { value, score } = await client.zPopMin(key);
      return [value, score];
    },
    async hscanPage(key) {
      const { entries } = await client.hScan(key, '0', { COUNT: 100 });
      return entries.map(({ field, value }) => [field, value]);
    },
    sscanPage: async (key) => (await client.sScan(key, '0', { COUNT: 100 })).members,
    lpopMany: (key, count) => client.lPopCount(key, count),
    async pipeline(commands) { // node-redis pipelines the commands of one event-loop tick automatically
      const settled = await Promise.allSettled(commands.map((args) => extra.call(args[1], ...args)));
      return settled.map((each) => (each.status === 'fulfilled' ? each.value : each.reason));
    },
    SETEX: (...args) => client.setEx(...args),
    close: async () => client.destroy(),
  };
  return new Proxy({ ...common, ...extra }, { get: (methods, name) => methods[name] || client[name]?.bind(client) });
}

/** Converts options such as `{ EX: 10, NX: true }` to the format of node-redis 5 and later. */
function toSetOptions({ NX, XX, GET, KEEPTTL, ...expiration }) {
  const [type] = Object.keys(expiration);
  return {
    ...(NX && { condition: 'NX' }),
    ...(XX && { condition: 'XX' }),
    ...(GET && { GET }),
    ...(KEEPTTL && { expiration: 'KEEPTTL' }),
    ...(type && { expiration: { type, value: expiration[type] } }),
  };
}

async function scanNode(client, match) {
  const found = [];
  for await (const keys of client.scanIterator({ MATCH: match, COUNT: 1000 })) found.push(...keys);
  return found;
}

run(workload(open, isCluster));
