'use strict';
// Runs the test cases of workload.js with one of three node-redis clients: the standalone client with RESP3
// (the default), the standalone client with RESP2, or the cluster client. Each client is wrapped in an
// adapter, whose methods are listed at the top of workload.js.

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
    callEntryNode: (args) => client.sendCommand(args),
    scan: (pattern) => scanNode(client, pattern),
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
  const entryNode = async () => cluster.nodeClient(cluster.masters.find((node) => node.address === job.entry));
  return adapter(cluster, {
    call: (key, ...args) => cluster.sendCommand(key, false, args),
    callEntryNode: async (args) => (await entryNode()).sendCommand(args),
    nodes: () => Promise.all(cluster.masters.map((node) => cluster.nodeClient(node))),
    async scan(pattern) {
      const keysByNode = await Promise.all(cluster.masters.map(async (node) => scanNode(await cluster.nodeClient(node), pattern)));
      return keysByNode.flat();
    },
  });
}

/**
 * Returns an adapter for `client`. The adapter has three kinds of methods: the client's own methods, the
 * helpers that are the same for standalone and cluster clients, and `extraMethods`.
 */
function adapter(client, extraMethods) {
  const commonMethods = {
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
      const results = await Promise.allSettled(commands.map((args) => extraMethods.call(args[1], ...args)));
      return results.map((result) => (result.status === 'fulfilled' ? result.value : result.reason));
    },
    SETEX: (...args) => client.setEx(...args),
    close: async () => client.destroy(),
  };
  return new Proxy({ ...commonMethods, ...extraMethods }, { get: (methods, name) => methods[name] || client[name]?.bind(client) });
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

async function scanNode(client, pattern) {
  const foundKeys = [];
  for await (const keys of client.scanIterator({ MATCH: pattern, COUNT: 1000 })) foundKeys.push(...keys);
  return foundKeys;
}

run(workload(open, isCluster));
