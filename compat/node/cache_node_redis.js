'use strict';
// Reads a frequently written key and a constant key through node-redis's client-side cache, until stdin is closed.
// Prints each value of the first key with the times of its first and last read, in milliseconds since the Unix epoch.
// The last line has the number of reads of the constant key.

const { createClient } = require('redis');

async function main() {
  const client = createClient({ url: `redis://${process.argv[2]}`, RESP: 3, clientSideCache: { ttl: 0, maxEntries: 0, evictPolicy: 'LRU' } });
  client.on('error', () => {}); // the client reconnects by itself
  await client.connect();
  let isStopped = false;
  process.stdin.on('end', () => { isStopped = true; }).resume();
  let [current, firstSeenMs, lastSeenMs, quietReads] = [null, 0, 0, 0];
  while (!isStopped) {
    const requestedMs = Date.now();
    try {
      const value = await client.get('cache:busy');
      quietReads += (await client.get('cache:quiet')) !== null;
      if (value !== current) {
        if (current !== null) console.log(`${current} ${firstSeenMs} ${lastSeenMs}`);
        [current, firstSeenMs] = [value, requestedMs];
      }
      lastSeenMs = requestedMs;
    } catch { /* requests may time out while a node is down */ }
    await new Promise((done) => setTimeout(done, 1));
  }
  console.log(`quiet ${quietReads} 0`);
  process.exit(0);
}

main();
