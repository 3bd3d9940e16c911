'use strict';
// compat/client_cache.py starts this script to measure how long a client-side cache stays stale. Until stdin
// is closed, the script repeatedly reads two keys through node-redis's cache: `cache:busy`, which changes
// frequently, and `cache:quiet`, which never changes.
//
// For each value of `cache:busy`, the script prints the value and the times of the first and the last read of
// that value, in milliseconds since the Unix epoch. The last line is `quiet N 0`, where N is the number of
// reads of `cache:quiet`. The 0 is only padding, so that this line has three fields like the other lines.

const { createClient } = require('redis');

async function main() {
  const client = createClient({ url: `redis://${process.argv[2]}`, RESP: 3, clientSideCache: { ttl: 0, maxEntries: 0, evictPolicy: 'LRU' } });
  client.on('error', () => {}); // the client reconnects by itself
  await client.connect();
  let isStopped = false;
  process.stdin.on('end', () => { isStopped = true; }).resume();
  let [currentValue, firstReadMs, lastReadMs, quietReads] = [null, 0, 0, 0];
  while (!isStopped) {
    const requestTimeMs = Date.now();
    try {
      const value = await client.get('cache:busy');
      quietReads += (await client.get('cache:quiet')) !== null;
      if (value !== currentValue) {
        if (currentValue !== null) console.log(`${currentValue} ${firstReadMs} ${lastReadMs}`);
        [currentValue, firstReadMs] = [value, requestTimeMs];
      }
      lastReadMs = requestTimeMs;
    } catch { /* requests may time out while a node is down */ }
    await new Promise((resolve) => setTimeout(resolve, 1));
  }
  console.log(`quiet ${quietReads} 0`);
  process.exit(0);
}

main();
