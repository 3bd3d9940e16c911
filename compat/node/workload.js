'use strict';
// The workload for both Node client libraries. `open(job, address, db)` returns an adapter with these methods:
//   COMMAND(…)            the library's method of that name (arrays for lists of keys, an object for MSET)
//   setWith(key, value, options), getexWith(key, options)   options such as { EX: 10, NX: true }
//   buffer(key)           GET as a Buffer
//   zadd(key, { a: 1 }), zunionstore(key, { key: weight }), lpopMany(key, count)
//   ranked(key)           a sorted set as [[member, score], …]; popMin(key) pops the first pair
//   fields(key)           one HSCAN page as [[field, value], …]; members(key) returns one SSCAN page
//   call(key, ...args)    a raw command, routed by key
//   pipeline(commands)    the replies in order, errors as Error values
//   scan(match)           every matching key
//   listen(channel, pattern, onMessage)   subscribes; resolves to a function that unsubscribes
//   callEntry(args)       a raw command, sent to the entry node
//   nodes()               a client for every node that a cluster driver has discovered
//   close()

const { equal, between, sleep, eventually } = require('./runner.js');

/** Returns the cases by name. `open` creates a client, and `cluster(job)` returns whether it is a cluster driver. */
function workload(open, cluster) {
  const withClient = (body) => async (job) => {
    const c = await open(job, job.entry, 0);
    try {
      await body(c, job);
    } finally {
      await c.close();
    }
  };
  const cases = {
    connect: (c, job) => connect(c, job, cluster(job)),
    set, strings, collections, binary, empty, unicode, pipeline, expiry, counters,
    '1mib': (c, job) => bigValue(c, job.key('1mib'), 1 << 20),
    '64mib': (c, job) => bigValue(c, job.key('64mib'), 64 << 20),
    'mget-mset': (c, job) => mget(c, job, cluster(job) ? job.key : job.spread),
    'del-exists': (c, job) => delExists(c, job, cluster(job) ? job.key : job.spread),
    scan: (c, job) => scan(c, job, cluster(job)),
    errors, unknown, reconnect, rebalancing,
    databases: (c, job) => databases(c, job, open),
    nodes: (c, job) => nodes(job, open),
    pubsub: (c, job) => pubsub(job, open),
  };
  return Object.fromEntries(Object.entries(cases).map(([name, body]) => [name, withClient(body)]));
}

/** Subscribers on every node receive the messages published on any node, by channel and by pattern. */
async function pubsub(job, open) {
  const clients = await Promise.all(job.nodes.map((address) => open(job, address, 0)));
  const received = clients.map(() => []);
  const [channel, pattern] = [job.key('pubsub', 'news'), job.key('pubsub', 'n*')];
  const unsubscribers = await Promise.all(clients.map((each, i) => each.listen(channel, pattern, (text) => received[i].push(text))));
  const texts = clients.map((_, i) => `from ${i}`);
  for (const [i, publisher] of clients.entries()) {
    equal(await publisher.PUBLISH(channel, texts[i]), 2 * clients.length, 'receivers');
    for (let polls = 0; polls < 1000 && received.some((messages) => messages.length < 2 * (i + 1)); polls += 1) await sleep(10);
  }
  for (const messages of received) equal(messages, texts.flatMap((text) => [text, text]));
  for (const unsubscribe of unsubscribers) unsubscribe();
  for (const each of clients) await each.close();
}

/** Fails unless the promise is rejected with a message that begins with `text`. */
async function expectError(promise, text) {
  let reply;
  try {
    reply = await promise;
  } catch (error) {
    if (!error.message.startsWith(text)) throw new Error(`expected an error ${text}, got ${error.message}`);
    return;
  }
  throw new Error(`expected an error ${text}, got ${JSON.stringify(reply)}`);
}

async function connect(c, job, isCluster) {
  if (isCluster) {
    const found = await c.nodes();
    equal(found.length, 3, 'nodes that the driver found');
    for (const node of found) equal(await node.ping(), 'PONG');
    return;
  }
  equal(await c.PING(), 'PONG');
  equal(await c.ECHO('a\r\nb ✓'), 'a\r\nb ✓');
  const info = await c.INFO();
  equal(/redis_version:7\./.test(info), true, 'redis_version:7 in INFO');
  equal(/role:master/.test(info), true, 'role:master in INFO');
  between(await c.DBSIZE(), 0, 2 ** 53, 'DBSIZE');
}

async function set(c, job) {
  const key = job.key('set', 'k');
  const at = Math.floor(Date.now() / 1000) + 200;
  equal(await c.SET(key, '1'), 'OK');
  equal(await c.GET(key), '1');
  equal(await c.TTL(key), -1);
  equal(await c.setWith(key, '2', { EX: 100 }), 'OK');
  between(await c.TTL(key), 98, 100, 'TTL after EX 100');
  equal(await c.setWith(key, '3', { PX: 100_000 }), 'OK');
  between(await c.PTTL(key), 98_000, 100_000, 'PTTL after PX 100000');
  equal(await c.setWith(key, '4', { EXAT: at }), 'OK');
  equal(await c.EXPIRETIME(key), at);
  equal(await c.setWith(key, '5', { PXAT: at * 1000 + 7 }), 'OK');
  equal(await c.PEXPIRETIME(key), at * 1000 + 7);
  equal(await c.setWith(key, '6', { KEEPTTL: true }), 'OK');
  equal(await c.PEXPIRETIME(key), at * 1000 + 7, 'PEXPIRETIME after KEEPTTL');
  equal(await c.setWith(key, '7', { NX: true }), null, 'SET NX of a present key');
  equal(await c.setWith(key, '8', { XX: true }), 'OK');
  equal(await c.TTL(key), -1, 'TTL after a plain SET');
  equal(await c.setWith(key, '9', { GET: true }), '8');
  equal(await c.setWith(key, '10', { NX: true, GET: true }), '9', 'SET NX GET of a present key');
  equal(await c.setWith(key, '11', { PX: 50_000, XX: true, GET: true }), '9');
  between(await c.PTTL(key), 48_000, 50_000, 'PTTL after PX XX GET');
  equal(await c.DEL(key), 1);
  equal(await c.setWith(key, '12', { XX: true }), null, 'SET XX of a missing key');
  equal(await c.setWith(key, '13', { GET: true }), null, 'SET GET of a missing key');
  equal(await c.DEL(key), 1);
  equal(await c.setWith(key, '14', { EX: 10, NX: true }), 'OK');
  equal(await c.GET(key), '14');
  equal(await c.DEL(key), 1);
}

async function strings(c, job) {
  const [key, other] = [job.key('strings', 'k'), job.key('strings', 'other')];
  equal(Number(await c.SETNX(key, 'Hello')), 1);
  equal(Number(await c.SETNX(key, 'no')), 0);
  equal(await c.APPEND(key, ' World'), 11);
  equal(await c.STRLEN(key), 11);
  equal(await c.GETRANGE(key, -5, -1), 'World');
  equal(await c.SETRANGE(key, 6, 'Redis'), 11);
  equal(await c.getexWith(key, { EX: 100 }), 'Hello Redis');
  between(await c.TTL(key), 98, 100, 'TTL after GETEX EX');
  equal(await c.getexWith(key, { PERSIST: true }), 'Hello Redis');
  equal(await c.TTL(key), -1);
  equal(await c.SETEX(key, 100, 's'), 'OK');
  equal(await c.PSETEX(key, 100_000, 'p'), 'OK');
  equal(await c.TYPE(key), 'string');
  equal(await c.SETBIT(key, 7, 1), 0);
  equal(await c.GETBIT(key, 7), 1);
  equal(await c.BITCOUNT(key), 4);
  equal(await c.RENAME(key, other), 'OK');
  equal(Number(await c.COPY(other, key)), 1);
  equal(Number(await c.RENAMENX(key, other)), 0);
  equal(await c.GETDEL(key), 'q');
  equal(await c.GETDEL(key), null);
  equal(await c.DEL(other), 1);
}

async function collections(c, job) {
  const names = ['hash', 'set', 'zset', 'list'];
  const keys = names.map((name) => job.key('collections', name));
  const others = keys.map((key) => `${key}:other`);
  for (const [i, fill] of [hashes, sets, sortedSets, lists].entries()) await fill(c, keys[i], others[i]);
  for (const [i, key] of keys.entries()) equal(await c.TYPE(key), names[i], 'TYPE');
  equal(await c.EXPIRE(keys[0], 100), 1);
  between(await c.TTL(keys[0]), 98, 100, 'TTL of a hash');
  await expectError(c.GET(keys[0]), 'WRONGTYPE Operation against a key');
  equal(await c.RPOP(keys[3]), 'e', 'the last element');
  equal(await c.EXISTS(keys[3]), 0, 'EXISTS of an emptied list');
  equal(await c.DEL([...keys, ...others]), 6);
}

async function hashes(c, key) {
  equal(await c.HSET(key, { a: 1, b: 2, c: 'drei' }), 3);
  equal(await c.HSET(key, 'a', '1'), 0);
  equal(await c.HGET(key, 'b'), '2');
  equal(await c.HGET(key, 'none'), null);
  equal(await c.HMGET(key, ['a', 'none', 'c']), ['1', null, 'drei']);
  equal(Object.entries(await c.HGETALL(key)).sort(), [['a', '1'], ['b', '2'], ['c', 'drei']]);
  equal(await c.HINCRBY(key, 'b', 40), 42);
  equal(await c.HDEL(key, ['a', 'none']), 1);
  equal(await c.HLEN(key), 2);
  equal((await c.fields(key)).sort(), [['b', '42'], ['c', 'drei']]);
}

async function sets(c, key, other) {
  equal(await c.SADD(key, ['a', 'b', 'c']), 3);
  equal(await c.SADD(key, 'c'), 0);
  equal((await c.SMEMBERS(key)).sort(), ['a', 'b', 'c']);
  equal(await c.SISMEMBER(key, 'a'), 1);
  equal(await c.SISMEMBER(key, 'x'), 0);
  equal(await c.SREM(key, ['a', 'none']), 1);
  equal(await c.SADD(other, ['c', 'd']), 2);
  equal(await c.SINTER([key, other]), ['c']);
  equal((await c.members(key)).sort(), ['b', 'c']);
  equal(['b', 'c'].includes(await c.SPOP(key)), true, 'SPOP');
  equal(await c.SCARD(key), 1);
}

async function sortedSets(c, key, other) {
  equal(await c.zadd(key, { a: 1, b: 2, c: 3.5 }), 3);
  equal(await c.ranked(key), [['a', 1], ['b', 2], ['c', 3.5]]);
  equal(await c.ZRANGEBYSCORE(key, '(1', '+inf'), ['b', 'c']);
  equal(Number(await c.ZINCRBY(key, 0.5, 'a')), 1.5);
  equal(Number(await c.ZSCORE(key, 'a')), 1.5);
  equal(await c.ZSCORE(key, 'none'), null);
  equal(await c.ZRANK(key, 'c'), 2);
  equal(await c.ZRANK(key, 'none'), null);
  equal(await c.zadd(other, { a: 10 }), 1);
  equal(await c.zunionstore(other, { [key]: 2, [other]: 1 }), 3);
  equal(Number(await c.ZSCORE(other, 'a')), 13);
  equal(await c.popMin(key), ['a', 1.5]);
  equal(await c.ZCARD(key), 2);
}

async function lists(c, key, other) {
  equal(await c.RPUSH(key, ['b', 'c', 'd']), 3);
  equal(await c.LPUSH(key, 'a'), 4);
  equal(await c.LRANGE(key, 0, -1), ['a', 'b', 'c', 'd']);
  equal(await c.LINDEX(key, -1), 'd');
  equal(await c.LPOS(key, 'c'), 2);
  equal(await c.LPOS(key, 'none'), null);
  equal(await c.lpopMany(key, 2), ['a', 'b']);
  equal(await c.RPUSH(key, ['e', 'f']), 4);
  equal(await c.RPOP(key), 'f');
  equal(await c.LTRIM(key, 1, -1), 'OK');
  equal(await c.LMOVE(key, other, 'LEFT', 'RIGHT'), 'd');
  equal(await c.LLEN(key), 1);
}

async function binary(c, job) {
  const allBytes = Buffer.concat([Buffer.from(Array.from({ length: 256 }, (_, i) => i)), Buffer.from('\r\n$5\r\n\0')]);
  const key = Buffer.concat([Buffer.from(job.key('binary')), allBytes]);
  equal(await c.SET(key, allBytes), 'OK');
  equal(await c.buffer(key), allBytes);
  equal(await c.STRLEN(key), allBytes.length);
  equal(await c.DEL(key), 1);
}

async function empty(c, job) {
  const key = job.key('empty');
  equal(await c.GET(key), null);
  equal(await c.SET(key, ''), 'OK');
  equal(await c.GET(key), '');
  equal(await c.EXISTS(key), 1);
  equal(await c.STRLEN(key), 0);
  equal(await c.DEL(key), 1);
}

async function unicode(c, job) {
  for (const name of ['ключ', '鍵', '🔑 clé', 'a\u0301']) {
    const key = job.key('unicode', name);
    equal(await c.SET(key, name), 'OK');
    equal(await c.GET(key), name);
    equal(await c.STRLEN(key), Buffer.byteLength(name));
    equal(await c.DEL(key), 1);
  }
}

async function bigValue(c, key, size) {
  const value = Buffer.alloc(size);
  for (let i = 0; i < 65_537; i += 1) value[i] = (i * 7 + (i >> 8) * 13) & 0xff;
  for (let done = 65_537; done < size; done *= 2) value.copy(value, done, 0, Math.min(done, size - done));
  equal(await c.SET(key, value), 'OK');
  equal(await c.buffer(key), value, 'the value read back');
  equal(await c.STRLEN(key), size);
  equal(await c.DEL(key), 1);
}

async function pipeline(c, job) {
  const half = job.many / 2;
  const commands = [];
  for (let i = 0; i < half; i += 1) {
    const key = job.spread('pipeline', i);
    commands.push(['SET', key, String(i)], ['GET', key]);
  }
  const replies = await c.pipeline(commands);
  equal(replies.length, half * 2, 'replies');
  replies.forEach((reply, i) => equal(reply, i % 2 === 0 ? 'OK' : String((i - 1) / 2), `reply ${i}`));
  const key = job.key('pipeline', 'mixed');
  const mixed = await c.pipeline([['SET', key, 'text'], ['INCR', key], ['GET', key], ['DEL', key]]);
  equal(mixed[1] instanceof Error, true, 'the reply to INCR of a non-number is an error');
  equal([mixed[0], mixed[2], mixed[3]], ['OK', 'text', 1]);
  const deleted = await c.pipeline(Array.from({ length: half }, (_, i) => ['DEL', job.spread('pipeline', i)]));
  equal(deleted.reduce((sum, n) => sum + n, 0), half, 'deleted');
}

async function expiry(c, job) {
  const key = job.key('expiry');
  equal(await c.setWith(key, 'v', { PX: 300 }), 'OK');
  const deadline = Date.now() + 3_000;
  while ((await c.GET(key)) !== null) {
    between(Date.now(), 0, deadline, 'time while the key still exists');
    await sleep(20);
  }
  equal(await c.TTL(key), -2);
  equal(await c.EXPIRE(key, 10), 0);
  equal(await c.SET(key, 'v'), 'OK');
  equal(await c.EXPIRE(key, 100, 'XX'), 0);
  equal(await c.EXPIRE(key, 100, 'NX'), 1);
  equal(await c.EXPIRE(key, 50, 'GT'), 0);
  equal(await c.PEXPIRE(key, 50_000, 'LT'), 1);
  between(await c.PTTL(key), 48_000, 50_000, 'PTTL after PEXPIRE LT');
  const at = Math.floor(Date.now() / 1000) + 500;
  equal(await c.EXPIREAT(key, at), 1);
  equal(await c.EXPIRETIME(key), at);
  equal(await c.PEXPIREAT(key, at * 1000 + 5), 1);
  equal(await c.PEXPIRETIME(key), at * 1000 + 5);
  equal(await c.PERSIST(key), 1);
  equal(await c.TTL(key), -1);
  equal(await c.EXPIRE(key, -1), 1);
  equal(await c.EXISTS(key), 0);
}

/** Every write can be read back while nodes join and leave. Runs until `rebalancing.py` sets the key `rebalancing:done`. */
async function rebalancing(c, job) {
  let rounds = 0;
  while ((await eventually(() => c.GET('rebalancing:done'))) === null) {
    rounds += 1;
    for (let i = 0; i < 20; i += 1) {
      const key = job.spread('rebalancing', i);
      await eventually(() => c.SET(key, String(rounds)));
      equal(await eventually(() => c.GET(key)), String(rounds), key);
    }
  }
  between(rounds, 10, Infinity, 'rounds');
}

async function counters(c, job) {
  const key = job.key('counters');
  equal(await c.INCR(key), 1);
  equal(await c.INCRBY(key, 41), 42);
  equal(await c.DECR(key), 41);
  equal(await c.DECRBY(key, 100), -59);
  equal(await c.INCRBYFLOAT(key, 0.5), '-58.5');
  equal(await c.SET(key, '9223372036854775807'), 'OK');
  await expectError(c.INCR(key), 'ERR increment or decrement would overflow');
  equal(await c.DEL(key), 1);
  const replies = await Promise.all(Array.from({ length: 500 }, () => c.INCR(key)));
  equal(replies.sort((a, b) => a - b), Array.from({ length: 500 }, (_, i) => i + 1), '500 concurrent INCRs');
  equal(await c.DEL(key), 1);
}

async function mget(c, job, name) {
  const keys = Array.from({ length: 100 }, (_, i) => name('mget', i));
  equal(await c.MSET(Object.fromEntries(keys.map((key, i) => [key, `v${i}`]))), 'OK');
  equal(await c.MGET(keys), keys.map((_, i) => `v${i}`));
  equal(await c.MGET([keys[0], name('mget', 'none'), keys[0]]), ['v0', null, 'v0']);
  equal(Number(await c.MSETNX({ [keys[0]]: 'x', [name('mget', 'new')]: 'x' })), 0);
  equal(await c.EXISTS(name('mget', 'new')), 0);
  equal(await c.DEL(keys), 100);
}

async function delExists(c, job, name) {
  const [a, b, d, none] = ['a', 'b', 'c', 'none'].map((each) => name('del', each));
  equal(await c.MSET({ [a]: '1', [b]: '2', [d]: '3' }), 'OK');
  equal(await c.EXISTS([a, b, d, none]), 3);
  equal(await c.EXISTS([a, a]), 2, 'EXISTS of one key twice');
  equal(await c.TOUCH([a, b, none]), 2);
  equal(await c.DEL([a, none]), 1);
  equal(await c.DEL([b, b]), 1, 'DEL of one key twice');
  equal(await c.UNLINK([d]), 1);
  equal(await c.EXISTS([a, b, d]), 0);
}

async function scan(c, job, isCluster) {
  const expected = new Set(Array.from({ length: job.many }, (_, i) => job.spread('scan', i)));
  await c.pipeline([...expected].map((key) => ['SET', key, 'v']));
  const found = await c.scan(job.spread('scan', '*'));
  equal(new Set(found).size, expected.size, 'distinct keys found');
  equal(found.every((key) => expected.has(key)), true, 'all keys match the pattern');
  // A cluster driver sees duplicates: it scans every primary, and every Gyre node returns the keys of the whole cluster.
  if (!isCluster) equal(found.length, expected.size, 'keys found, including duplicates');
  const unlinked = await c.pipeline([...expected].map((key) => ['UNLINK', key]));
  equal(unlinked.reduce((sum, n) => sum + n, 0), expected.size, 'unlinked');
}

async function errors(c, job) {
  const key = job.key('errors');
  equal(await c.SET(key, 'text'), 'OK');
  await expectError(c.INCR(key), 'ERR value is not an integer or out of range');
  await expectError(c.INCRBYFLOAT(key, 1), 'ERR value is not a valid float');
  await expectError(c.call(key, 'SET', key, 'v', 'BOGUS'), 'ERR syntax error');
  await expectError(c.call(key, 'SET', key, 'v', 'EX', '0'), "ERR invalid expire time in 'set' command");
  await expectError(c.call(key, 'GET', key, 'more'), "ERR wrong number of arguments for 'get' command");
  await expectError(c.SETRANGE(key, -1, 'v'), 'ERR offset is out of range');
  await expectError(c.RENAME(job.key('errors', 'none'), key), 'ERR no such key');
  equal(await c.GET(key), 'text');
  equal(await c.DEL(key), 1);
}

async function unknown(c) {
  const before = await c.callEntry(['CLIENT', 'ID']);
  await expectError(c.callEntry(['FOO.BAR', 'x']), "ERR unknown command 'FOO.BAR'");
  await expectError(c.callEntry(['CLIENT', 'NOSUCH']), "ERR unknown subcommand 'NOSUCH'");
  equal(await c.callEntry(['CLIENT', 'ID']), before, 'CLIENT ID after unknown commands');
}

async function reconnect(c, job) {
  const key = job.key('reconnect');
  equal(await c.SET(key, 'v'), 'OK');
  const before = await c.callEntry(['CLIENT', 'ID']);
  equal(await c.callEntry(['CLIENT', 'KILL', 'ID', String(before), 'SKIPME', 'no']), 1, 'CLIENT KILL');
  const after = await eventually(() => c.callEntry(['CLIENT', 'ID']));
  equal(after !== before, true, 'a new connection');
  equal(await eventually(() => c.GET(key)), 'v');
  equal(await c.DEL(key), 1);
}

async function databases(db0, job, open) {
  const key = job.key('databases');
  const db9 = await open(job, job.entry, 9);
  try {
    equal(await db0.SET(key, '0'), 'OK');
    equal(await db9.GET(key), null);
    equal(await db9.SET(key, '9'), 'OK');
    equal(await db0.GET(key), '0');
    if (job.flush) {
      equal(await db9.FLUSHDB(), 'OK');
      equal(await db9.DBSIZE(), 0, 'DBSIZE after FLUSHDB');
    }
    equal(await db9.DEL(key), job.flush ? 0 : 1);
    equal(await db0.DEL(key), 1);
  } finally {
    await db9.close();
  }
}

async function nodes(job, open) {
  const clients = await Promise.all(job.nodes.map((address) => open(job, address, 0)));
  try {
    for (const [i, writer] of clients.entries()) {
      const key = job.spread('nodes', i);
      equal(await writer.SET(key, String(i)), 'OK');
      for (const reader of clients) equal(await reader.GET(key), String(i));
      equal(await clients[(i + 1) % clients.length].DEL(key), 1);
      for (const reader of clients) equal(await reader.EXISTS(key), 0);
    }
  } finally {
    await Promise.all(clients.map((each) => each.close()));
  }
}

module.exports = { workload };
