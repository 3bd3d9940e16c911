'use strict';
// The test cases for the Node.js client libraries, ioredis and node-redis. compat/README.md describes each
// case. A case gets the `job` that runner.js has parsed from the command line.
//
// Each library provides `open(job, address, db)`, which connects and returns an adapter with these methods:
//   GET(…), MSET(…), …                   call the library's own method for that command
//   setWith(key, value, options)         SET with options such as { EX: 10, NX: true }
//   getexWith(key, options)              GETEX with options in the same format
//   getBuffer(key)                       GET; returns the value as a Buffer
//   zadd(key, { member: score })         ZADD
//   zunionstore(key, { source: weight }) ZUNIONSTORE with weights
//   lpopMany(key, count)                 LPOP with a count
//   membersWithScores(key)               returns a sorted set as [[member, score], …]
//   popMin(key)                          ZPOPMIN; returns [member, score]
//   hscanPage(key)                       returns the first page of HSCAN as [[field, value], …]
//   sscanPage(key)                       returns the members on the first page of SSCAN
//   call(key, ...args)                   sends any command; a cluster client routes it by `key`
//   pipeline(commands)                   returns the replies in order, with errors as Error values
//   scan(pattern)                        returns every key that matches the pattern
//   listen(channel, pattern, onMessage)  subscribes to the channel and to the pattern, and returns a function
//                                        that unsubscribes
//   callEntryNode(args)                  sends any command to the entry node (`job.entry`)
//   nodes()                              returns a client for each node that a cluster client has found
//   close()                              disconnects
//
// The entry node is the node to which the client first connected. The uppercase methods take a list of keys
// as an array, and the key-value pairs of MSET as an object.

const { equal, between, sleep, withRetries } = require('./runner.js');

/**
 * Returns the cases by name. `open` creates an adapter, and `isCluster(job)` returns whether the job tests a
 * cluster client.
 */
function workload(open, isCluster) {
  const withClient = (body) => async (job) => {
    const client = await open(job, job.entry, 0);
    try {
      await body(client, job);
    } finally {
      await client.close();
    }
  };
  const cases = {
    connect: (client, job) => connect(client, job, isCluster(job)),
    set, strings, collections, binary, empty, unicode, pipeline, expiry, counters,
    '1mib': (client, job) => bigValue(client, job.key('1mib'), 1 << 20),
    '64mib': (client, job) => bigValue(client, job.key('64mib'), 64 << 20),
    'mget-mset': (client, job) => mgetMset(client, job, isCluster(job) ? job.key : job.untaggedKey),
    'del-exists': (client, job) => delExists(client, job, isCluster(job) ? job.key : job.untaggedKey),
    scan: (client, job) => scan(client, job, isCluster(job)),
    errors, unknown: unknownCommands, reconnect, rebalancing,
    databases: (client, job) => databases(client, job, open),
    nodes: (client, job) => readThroughEveryNode(job, open),
    pubsub: (client, job) => pubsub(job, open),
  };
  return Object.fromEntries(Object.entries(cases).map(([name, body]) => [name, withClient(body)]));
}

/** Subscribers on every node receive the messages published on any node, by channel and by pattern. */
async function pubsub(job, open) {
  const clients = await Promise.all(job.nodes.map((address) => open(job, address, 0)));
  const received = clients.map(() => []);
  const [channel, pattern] = [job.key('pubsub', 'news'), job.key('pubsub', 'n*')];
  const unsubscribers = await Promise.all(clients.map((client, i) => client.listen(channel, pattern, (text) => received[i].push(text))));
  const texts = clients.map((_, i) => `from ${i}`);
  for (const [i, publisher] of clients.entries()) {
    equal(await publisher.PUBLISH(channel, texts[i]), 2 * clients.length, 'number of receivers (two subscriptions per client)');
    for (let polls = 0; polls < 1000 && received.some((messages) => messages.length < 2 * (i + 1)); polls += 1) await sleep(10);
  }
  for (const messages of received) equal(messages, texts.flatMap((text) => [text, text]));
  for (const unsubscribe of unsubscribers) unsubscribe();
  for (const client of clients) await client.close();
}

/** Fails unless the promise is rejected with a message that begins with `text`. */
async function expectError(promise, text) {
  let reply;
  try {
    reply = await promise;
  } catch (error) {
    if (!error.message.startsWith(text)) throw new Error(`expected the error "${text}", got ${error.message}`);
    return;
  }
  throw new Error(`expected the error "${text}", got ${JSON.stringify(reply)}`);
}

async function connect(client, job, isCluster) {
  if (isCluster) {
    const nodeClients = await client.nodes();
    equal(nodeClients.length, 3, 'nodes that the cluster client found');
    for (const node of nodeClients) equal(await node.ping(), 'PONG');
    return;
  }
  equal(await client.PING(), 'PONG');
  equal(await client.ECHO('a\r\nb ✓'), 'a\r\nb ✓');
  const info = await client.INFO();
  equal(/redis_version:8\./.test(info), true, 'redis_version:8 in INFO');
  equal(/role:master/.test(info), true, 'role:master in INFO');
  between(await client.DBSIZE(), 0, 2 ** 53, 'DBSIZE');
}

async function set(client, job) {
  const key = job.key('set', 'k');
  const expirySeconds = Math.floor(Date.now() / 1000) + 200;
  equal(await client.SET(key, '1'), 'OK');
  equal(await client.GET(key), '1');
  equal(await client.TTL(key), -1);
  equal(await client.setWith(key, '2', { EX: 100 }), 'OK');
  between(await client.TTL(key), 98, 100, 'TTL after EX 100');
  equal(await client.setWith(key, '3', { PX: 100_000 }), 'OK');
  between(await client.PTTL(key), 98_000, 100_000, 'PTTL after PX 100000');
  equal(await client.setWith(key, '4', { EXAT: expirySeconds }), 'OK');
  equal(await client.EXPIRETIME(key), expirySeconds);
  equal(await client.setWith(key, '5', { PXAT: expirySeconds * 1000 + 7 }), 'OK');
  equal(await client.PEXPIRETIME(key), expirySeconds * 1000 + 7);
  equal(await client.setWith(key, '6', { KEEPTTL: true }), 'OK');
  equal(await client.PEXPIRETIME(key), expirySeconds * 1000 + 7, 'PEXPIRETIME after KEEPTTL');
  equal(await client.setWith(key, '7', { NX: true }), null, 'SET NX of an existing key');
  equal(await client.setWith(key, '8', { XX: true }), 'OK');
  equal(await client.TTL(key), -1, 'TTL after a plain SET');
  equal(await client.setWith(key, '9', { GET: true }), '8');
  equal(await client.setWith(key, '10', { NX: true, GET: true }), '9', 'SET NX GET of an existing key');
  equal(await client.setWith(key, '11', { PX: 50_000, XX: true, GET: true }), '9');
  between(await client.PTTL(key), 48_000, 50_000, 'PTTL after PX XX GET');
  equal(await client.DEL(key), 1);
  equal(await client.setWith(key, '12', { XX: true }), null, 'SET XX of a missing key');
  equal(await client.setWith(key, '13', { GET: true }), null, 'SET GET of a missing key');
  equal(await client.DEL(key), 1);
  equal(await client.setWith(key, '14', { EX: 10, NX: true }), 'OK');
  equal(await client.GET(key), '14');
  equal(await client.DEL(key), 1);
}

async function strings(client, job) {
  const [key, otherKey] = [job.key('strings', 'k'), job.key('strings', 'other')];
  equal(Number(await client.SETNX(key, 'Hello')), 1);
  equal(Number(await client.SETNX(key, 'no')), 0);
  equal(await client.APPEND(key, ' World'), 11);
  equal(await client.STRLEN(key), 11);
  equal(await client.GETRANGE(key, -5, -1), 'World');
  equal(await client.SETRANGE(key, 6, 'Redis'), 11);
  equal(await client.getexWith(key, { EX: 100 }), 'Hello Redis');
  between(await client.TTL(key), 98, 100, 'TTL after GETEX EX');
  equal(await client.getexWith(key, { PERSIST: true }), 'Hello Redis');
  equal(await client.TTL(key), -1);
  equal(await client.SETEX(key, 100, 's'), 'OK');
  equal(await client.PSETEX(key, 100_000, 'p'), 'OK');
  equal(await client.TYPE(key), 'string');
  equal(await client.SETBIT(key, 7, 1), 0);
  equal(await client.GETBIT(key, 7), 1);
  equal(await client.BITCOUNT(key), 4);
  equal(await client.RENAME(key, otherKey), 'OK');
  equal(Number(await client.COPY(otherKey, key)), 1);
  equal(Number(await client.RENAMENX(key, otherKey)), 0);
  equal(await client.GETDEL(key), 'q');
  equal(await client.GETDEL(key), null);
  equal(await client.DEL(otherKey), 1);
}

async function collections(client, job) {
  const typeNames = ['hash', 'set', 'zset', 'list'];
  const keys = typeNames.map((typeName) => job.key('collections', typeName));
  const otherKeys = keys.map((key) => `${key}:other`);
  for (const [i, testType] of [hashes, sets, sortedSets, lists].entries()) await testType(client, keys[i], otherKeys[i]);
  for (const [i, key] of keys.entries()) equal(await client.TYPE(key), typeNames[i], 'TYPE');
  equal(await client.EXPIRE(keys[0], 100), 1);
  between(await client.TTL(keys[0]), 98, 100, 'TTL of a hash');
  await expectError(client.GET(keys[0]), 'WRONGTYPE Operation against a key');
  equal(await client.RPOP(keys[3]), 'e', 'the last element');
  equal(await client.EXISTS(keys[3]), 0, 'EXISTS of an emptied list');
  equal(await client.DEL([...keys, ...otherKeys]), 6);
}

async function hashes(client, key) {
  equal(await client.HSET(key, { a: 1, b: 2, c: 'three' }), 3);
  equal(await client.HSET(key, 'a', '1'), 0);
  equal(await client.HGET(key, 'b'), '2');
  equal(await client.HGET(key, 'none'), null);
  equal(await client.HMGET(key, ['a', 'none', 'c']), ['1', null, 'three']);
  equal(Object.entries(await client.HGETALL(key)).sort(), [['a', '1'], ['b', '2'], ['c', 'three']]);
  equal(await client.HINCRBY(key, 'b', 40), 42);
  equal(await client.HDEL(key, ['a', 'none']), 1);
  equal(await client.HLEN(key), 2);
  equal((await client.hscanPage(key)).sort(), [['b', '42'], ['c', 'three']]);
}

async function sets(client, key, otherKey) {
  equal(await client.SADD(key, ['a', 'b', 'c']), 3);
  equal(await client.SADD(key, 'c'), 0);
  equal((await client.SMEMBERS(key)).sort(), ['a', 'b', 'c']);
  equal(await client.SISMEMBER(key, 'a'), 1);
  equal(await client.SISMEMBER(key, 'x'), 0);
  equal(await client.SREM(key, ['a', 'none']), 1);
  equal(await client.SADD(otherKey, ['c', 'd']), 2);
  equal(await client.SINTER([key, otherKey]), ['c']);
  equal((await client.sscanPage(key)).sort(), ['b', 'c']);
  equal(['b', 'c'].includes(await client.SPOP(key)), true, 'SPOP');
  equal(await client.SCARD(key), 1);
}

async function sortedSets(client, key, otherKey) {
  equal(await client.zadd(key, { a: 1, b: 2, c: 3.5 }), 3);
  equal(await client.membersWithScores(key), [['a', 1], ['b', 2], ['c', 3.5]]);
  equal(await client.ZRANGEBYSCORE(key, '(1', '+inf'), ['b', 'c']);
  equal(Number(await client.ZINCRBY(key, 0.5, 'a')), 1.5);
  equal(Number(await client.ZSCORE(key, 'a')), 1.5);
  equal(await client.ZSCORE(key, 'none'), null);
  equal(await client.ZRANK(key, 'c'), 2);
  equal(await client.ZRANK(key, 'none'), null);
  equal(await client.zadd(otherKey, { a: 10 }), 1);
  equal(await client.zunionstore(otherKey, { [key]: 2, [otherKey]: 1 }), 3);
  equal(Number(await client.ZSCORE(otherKey, 'a')), 13);
  equal(await client.popMin(key), ['a', 1.5]);
  equal(await client.ZCARD(key), 2);
}

async function lists(client, key, otherKey) {
  equal(await client.RPUSH(key, ['b', 'c', 'd']), 3);
  equal(await client.LPUSH(key, 'a'), 4);
  equal(await client.LRANGE(key, 0, -1), ['a', 'b', 'c', 'd']);
  equal(await client.LINDEX(key, -1), 'd');
  equal(await client.LPOS(key, 'c'), 2);
  equal(await client.LPOS(key, 'none'), null);
  equal(await client.lpopMany(key, 2), ['a', 'b']);
  equal(await client.RPUSH(key, ['e', 'f']), 4);
  equal(await client.RPOP(key), 'f');
  equal(await client.LTRIM(key, 1, -1), 'OK');
  equal(await client.LMOVE(key, otherKey, 'LEFT', 'RIGHT'), 'd');
  equal(await client.LLEN(key), 1);
}

async function binary(client, job) {
  const allBytes = Buffer.concat([Buffer.from(Array.from({ length: 256 }, (_, i) => i)), Buffer.from('\r\n$5\r\n\0')]);
  const key = Buffer.concat([Buffer.from(job.key('binary')), allBytes]);
  equal(await client.SET(key, allBytes), 'OK');
  equal(await client.getBuffer(key), allBytes);
  equal(await client.STRLEN(key), allBytes.length);
  equal(await client.DEL(key), 1);
}

async function empty(client, job) {
  const key = job.key('empty');
  equal(await client.GET(key), null);
  equal(await client.SET(key, ''), 'OK');
  equal(await client.GET(key), '');
  equal(await client.EXISTS(key), 1);
  equal(await client.STRLEN(key), 0);
  equal(await client.DEL(key), 1);
}

async function unicode(client, job) {
  for (const name of ['ключ', '鍵', '🔑 clé', 'a\u0301']) {
    const key = job.key('unicode', name);
    equal(await client.SET(key, name), 'OK');
    equal(await client.GET(key), name);
    equal(await client.STRLEN(key), Buffer.byteLength(name));
    equal(await client.DEL(key), 1);
  }
}

async function bigValue(client, key, size) {
  // The bytes repeat with a period of 65,537, which is not a multiple of any usual buffer size. The test
  // therefore notices if a chunk of the value ends up at the wrong offset.
  const value = Buffer.alloc(size);
  for (let i = 0; i < 65_537; i += 1) value[i] = (i * 7 + (i >> 8) * 13) & 0xff;
  for (let filled = 65_537; filled < size; filled *= 2) value.copy(value, filled, 0, Math.min(filled, size - filled));
  equal(await client.SET(key, value), 'OK');
  equal(await client.getBuffer(key), value, 'the value read back');
  equal(await client.STRLEN(key), size);
  equal(await client.DEL(key), 1);
}

async function pipeline(client, job) {
  const keyCount = job.itemCount / 2;
  const commands = [];
  for (let i = 0; i < keyCount; i += 1) {
    const key = job.untaggedKey('pipeline', i);
    commands.push(['SET', key, String(i)], ['GET', key]);
  }
  const replies = await client.pipeline(commands);
  equal(replies.length, keyCount * 2, 'number of replies');
  replies.forEach((reply, i) => equal(reply, i % 2 === 0 ? 'OK' : String((i - 1) / 2), `reply ${i}`));
  const key = job.key('pipeline', 'mixed');
  const mixedReplies = await client.pipeline([['SET', key, 'text'], ['INCR', key], ['GET', key], ['DEL', key]]);
  equal(mixedReplies[1] instanceof Error, true, 'the reply to INCR of a non-number is an error');
  equal([mixedReplies[0], mixedReplies[2], mixedReplies[3]], ['OK', 'text', 1]);
  const delReplies = await client.pipeline(Array.from({ length: keyCount }, (_, i) => ['DEL', job.untaggedKey('pipeline', i)]));
  equal(delReplies.reduce((sum, n) => sum + n, 0), keyCount, 'number of deleted keys');
}

async function expiry(client, job) {
  const key = job.key('expiry');
  equal(await client.setWith(key, 'v', { PX: 300 }), 'OK');
  const deadline = Date.now() + 3_000;
  while ((await client.GET(key)) !== null) {
    between(Date.now(), 0, deadline, 'the key has not expired in time; current time in ms');
    await sleep(20);
  }
  equal(await client.TTL(key), -2);
  equal(await client.EXPIRE(key, 10), 0);
  equal(await client.SET(key, 'v'), 'OK');
  equal(await client.EXPIRE(key, 100, 'XX'), 0);
  equal(await client.EXPIRE(key, 100, 'NX'), 1);
  equal(await client.EXPIRE(key, 50, 'GT'), 0);
  equal(await client.PEXPIRE(key, 50_000, 'LT'), 1);
  between(await client.PTTL(key), 48_000, 50_000, 'PTTL after PEXPIRE LT');
  const expirySeconds = Math.floor(Date.now() / 1000) + 500;
  equal(await client.EXPIREAT(key, expirySeconds), 1);
  equal(await client.EXPIRETIME(key), expirySeconds);
  equal(await client.PEXPIREAT(key, expirySeconds * 1000 + 5), 1);
  equal(await client.PEXPIRETIME(key), expirySeconds * 1000 + 5);
  equal(await client.PERSIST(key), 1);
  equal(await client.TTL(key), -1);
  equal(await client.EXPIRE(key, -1), 1);
  equal(await client.EXISTS(key), 0);
}

/**
 * Every write can be read back while nodes join and leave. Runs until `rebalancing.py` sets the key
 * `rebalancing:done`.
 */
async function rebalancing(client, job) {
  let rounds = 0;
  while ((await withRetries(() => client.GET('rebalancing:done'))) === null) {
    rounds += 1;
    for (let i = 0; i < 20; i += 1) {
      const key = job.untaggedKey('rebalancing', i);
      await withRetries(() => client.SET(key, String(rounds)));
      equal(await withRetries(() => client.GET(key)), String(rounds), key);
    }
  }
  between(rounds, 10, Infinity, 'number of times that all keys were written');
}

async function counters(client, job) {
  const key = job.key('counters');
  equal(await client.INCR(key), 1);
  equal(await client.INCRBY(key, 41), 42);
  equal(await client.DECR(key), 41);
  equal(await client.DECRBY(key, 100), -59);
  equal(await client.INCRBYFLOAT(key, 0.5), '-58.5');
  equal(await client.SET(key, '9223372036854775807'), 'OK');
  await expectError(client.INCR(key), 'ERR increment or decrement would overflow');
  equal(await client.DEL(key), 1);
  const replies = await Promise.all(Array.from({ length: 500 }, () => client.INCR(key)));
  equal(replies.sort((a, b) => a - b), Array.from({ length: 500 }, (_, i) => i + 1), '500 concurrent INCRs');
  equal(await client.DEL(key), 1);
}

async function mgetMset(client, job, makeKey) {
  const keys = Array.from({ length: 100 }, (_, i) => makeKey('mget', i));
  equal(await client.MSET(Object.fromEntries(keys.map((key, i) => [key, `v${i}`]))), 'OK');
  equal(await client.MGET(keys), keys.map((_, i) => `v${i}`));
  equal(await client.MGET([keys[0], makeKey('mget', 'none'), keys[0]]), ['v0', null, 'v0']);
  equal(Number(await client.MSETNX({ [keys[0]]: 'x', [makeKey('mget', 'new')]: 'x' })), 0);
  equal(await client.EXISTS(makeKey('mget', 'new')), 0);
  equal(await client.DEL(keys), 100);
}

async function delExists(client, job, makeKey) {
  const [first, second, third, missingKey] = ['a', 'b', 'c', 'none'].map((name) => makeKey('del', name));
  equal(await client.MSET({ [first]: '1', [second]: '2', [third]: '3' }), 'OK');
  equal(await client.EXISTS([first, second, third, missingKey]), 3);
  equal(await client.EXISTS([first, first]), 2, 'EXISTS of one key twice');
  equal(await client.TOUCH([first, second, missingKey]), 2);
  equal(await client.DEL([first, missingKey]), 1);
  equal(await client.DEL([second, second]), 1, 'DEL of one key twice');
  equal(await client.UNLINK([third]), 1);
  equal(await client.EXISTS([first, second, third]), 0);
}

async function scan(client, job, isCluster) {
  const expected = new Set(Array.from({ length: job.itemCount }, (_, i) => job.untaggedKey('scan', i)));
  await client.pipeline([...expected].map((key) => ['SET', key, 'v']));
  const foundKeys = await client.scan(job.untaggedKey('scan', '*'));
  equal(new Set(foundKeys).size, expected.size, 'distinct keys found');
  equal(foundKeys.every((key) => expected.has(key)), true, 'all keys match the pattern');
  // A cluster client sees duplicates, because it scans every node, and every Gyre node returns the keys of
  // the whole cluster.
  if (!isCluster) equal(foundKeys.length, expected.size, 'keys found, including duplicates');
  const unlinkReplies = await client.pipeline([...expected].map((key) => ['UNLINK', key]));
  equal(unlinkReplies.reduce((sum, n) => sum + n, 0), expected.size, 'number of unlinked keys');
}

async function errors(client, job) {
  const key = job.key('errors');
  equal(await client.SET(key, 'text'), 'OK');
  await expectError(client.INCR(key), 'ERR value is not an integer or out of range');
  await expectError(client.INCRBYFLOAT(key, 1), 'ERR value is not a valid float');
  await expectError(client.call(key, 'SET', key, 'v', 'BOGUS'), 'ERR syntax error');
  await expectError(client.call(key, 'SET', key, 'v', 'EX', '0'), "ERR invalid expire time in 'set' command");
  await expectError(client.call(key, 'GET', key, 'more'), "ERR wrong number of arguments for 'get' command");
  await expectError(client.SETRANGE(key, -1, 'v'), 'ERR offset is out of range');
  await expectError(client.RENAME(job.key('errors', 'none'), key), 'ERR no such key');
  equal(await client.GET(key), 'text');
  equal(await client.DEL(key), 1);
}

async function unknownCommands(client) {
  const clientIdBefore = await client.callEntryNode(['CLIENT', 'ID']);
  await expectError(client.callEntryNode(['FOO.BAR', 'x']), "ERR unknown command 'FOO.BAR'");
  await expectError(client.callEntryNode(['CLIENT', 'NOSUCH']), "ERR unknown subcommand 'NOSUCH'");
  equal(await client.callEntryNode(['CLIENT', 'ID']), clientIdBefore, 'CLIENT ID after unknown commands');
}

async function reconnect(client, job) {
  const key = job.key('reconnect');
  equal(await client.SET(key, 'v'), 'OK');
  const clientIdBefore = await client.callEntryNode(['CLIENT', 'ID']);
  equal(await client.callEntryNode(['CLIENT', 'KILL', 'ID', String(clientIdBefore), 'SKIPME', 'no']), 1, 'CLIENT KILL');
  const clientIdAfter = await withRetries(() => client.callEntryNode(['CLIENT', 'ID']));
  equal(clientIdAfter !== clientIdBefore, true, 'the client ID has changed');
  equal(await withRetries(() => client.GET(key)), 'v');
  equal(await client.DEL(key), 1);
}

async function databases(db0, job, open) {
  const key = job.key('databases');
  const db9 = await open(job, job.entry, 9);
  try {
    equal(await db0.SET(key, '0'), 'OK');
    equal(await db9.GET(key), null);
    equal(await db9.SET(key, '9'), 'OK');
    equal(await db0.GET(key), '0');
    if (job.mayFlush) {
      equal(await db9.FLUSHDB(), 'OK');
      equal(await db9.DBSIZE(), 0, 'DBSIZE after FLUSHDB');
    }
    equal(await db9.DEL(key), job.mayFlush ? 0 : 1);
    equal(await db0.DEL(key), 1);
  } finally {
    await db9.close();
  }
}

async function readThroughEveryNode(job, open) {
  const clients = await Promise.all(job.nodes.map((address) => open(job, address, 0)));
  try {
    for (const [i, writer] of clients.entries()) {
      const key = job.untaggedKey('nodes', i);
      equal(await writer.SET(key, String(i)), 'OK');
      for (const reader of clients) equal(await reader.GET(key), String(i));
      equal(await clients[(i + 1) % clients.length].DEL(key), 1);
      for (const reader of clients) equal(await reader.EXISTS(key), 0);
    }
  } finally {
    await Promise.all(clients.map((client) => client.close()));
  }
}

module.exports = { workload };
