'use strict';
// Runs the test cases of workload.js with ioredis's standalone client or cluster client. Each client is
// wrapped in an adapter, whose methods are listed at the top of workload.js.

const { Redis, Cluster } = require('ioredis');
const { run } = require('./runner.js');
const { workload } = require('./workload.js');

const isCluster = (job) => job.client === 'ioredis-cluster';

async function open(job, address, db) {
  const [host, port] = address.split(':');
  const client = isCluster(job)
    ? new Cluster([{ host, port: Number(port) }], { lazyConnect: true })
    : new Redis({ host, port: Number(port), db, lazyConnect: true, connectionName: 'compat' });
  // Ignore error events. They report lost connections, after which the client reconnects by itself.
  client.on('error', () => {});
  await client.connect();
  return isCluster(job) ? clusterAdapter(client, job) : standaloneAdapter(client);
}

function standaloneAdapter(redis) {
  return adapter(redis, {
    callEntryNode: (args) => redis.call(...args),
    scan: (pattern) => scanNode(redis, pattern),
    pipeline: async (commands) => repliesOrErrors(await redis.pipeline(withLowercaseNames(commands)).exec()),
    async listen(channel, pattern, onMessage) {
      const listener = redis.duplicate();
      listener.on('error', () => {});
      listener.on('message', (_channel, text) => onMessage(text));
      listener.on('pmessage', (_pattern, _channel, text) => onMessage(text));
      await listener.connect();
      await listener.subscribe(channel);
      await listener.psubscribe(pattern);
      return () => listener.disconnect();
    },
  });
}

function clusterAdapter(cluster, job) {
  // The entry node is the node to which the client first connected.
  const entryNode = () => cluster.nodes('master').find((node) => `${node.options.host}:${node.options.port}` === job.entry);
  return adapter(cluster, {
    async callEntryNode(args) {
      if (!entryNode()) {
        // ioredis drops a disconnected node from its pool, and adds it again when the slot map is refreshed.
        // Refresh the map before failing, so that the caller's retry finds the node.
        await new Promise((resolve) => cluster.refreshSlotsCache(resolve));
        throw new Error('the entry node is not in the connection pool');
      }
      return entryNode().call(...args);
    },
    nodes: async () => cluster.nodes('master'),
    scan: async (pattern) => (await Promise.all(cluster.nodes('master').map((node) => scanNode(node, pattern)))).flat(),
    // Send the commands individually, because a cluster pipeline in ioredis needs all keys on one node.
    async pipeline(commands) {
      const results = await Promise.allSettled(commands.map((args) => cluster.call(...args)));
      return results.map((result) => (result.status === 'fulfilled' ? result.value : result.reason));
    },
  });
}

/**
 * Returns an adapter for `client`. The adapter has three kinds of methods: the client's own methods under
 * uppercase names, the helpers that are the same for standalone and cluster clients, and `extraMethods`.
 */
function adapter(client, extraMethods) {
  const commonMethods = {
    setWith: (key, value, options) => client.set(key, value, ...optionArgs(options)),
    getexWith: (key, options) => client.getex(key, ...optionArgs(options)),
    getBuffer: (key) => client.getBuffer(key),
    zadd: (key, scores) => client.zadd(key, ...Object.entries(scores).flatMap(([member, score]) => [score, member])),
    zunionstore: (destination, weights) => client.zunionstore(
      destination, Object.keys(weights).length, ...Object.keys(weights), 'WEIGHTS', ...Object.values(weights),
    ),
    membersWithScores: async (key) => toScoredPairs(await client.zrange(key, 0, -1, 'WITHSCORES')),
    popMin: async (key) => toScoredPairs(await client.zpopmin(key))[0],
    hscanPage: async (key) => toPairs((await client.hscan(key, 0, 'COUNT', 100))[1]),
    sscanPage: async (key) => (await client.sscan(key, 0, 'COUNT', 100))[1],
    lpopMany: (key, count) => client.lpop(key, count),
    call: (_key, ...args) => client.call(...args),
    close: async () => client.disconnect(),
  };
  return new Proxy({ ...commonMethods, ...extraMethods }, {
    get: (methods, name) => methods[name] || client[String(name).toLowerCase()]?.bind(client),
  });
}

/** Converts options such as `{ EX: 10, NX: true }` to command arguments. */
function optionArgs(options) {
  return Object.entries(options).flatMap(([name, value]) => (value === true ? [name] : [name, value]));
}

/** Converts a flat list such as `[a, 1, b, 2]` to pairs: `[[a, 1], [b, 2]]`. */
function toPairs(flatList) {
  return Array.from({ length: flatList.length / 2 }, (_, i) => flatList.slice(2 * i, 2 * i + 2));
}

function toScoredPairs(flatList) {
  return toPairs(flatList).map(([member, score]) => [member, Number(score)]);
}

function withLowercaseNames(commands) {
  return commands.map(([name, ...args]) => [name.toLowerCase(), ...args]);
}

/** Converts the `[error, reply]` pairs that an ioredis pipeline returns to one value each. */
function repliesOrErrors(replies) {
  return replies.map(([error, reply]) => error || reply);
}

async function scanNode(redis, pattern) {
  const foundKeys = [];
  for await (const keys of redis.scanStream({ match: pattern, count: 1000 })) foundKeys.push(...keys);
  return foundKeys;
}

run(workload(open, isCluster));
