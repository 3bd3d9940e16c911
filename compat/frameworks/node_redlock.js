'use strict';
// Tests that a Redlock lock never has two holders.
//
// Each process configures Redlock with only one server: the node that the process is assigned to. Redlock's
// multi-server mode cannot be used, because it needs independent servers, whereas all nodes of a Gyre cluster
// share the same keys.

const { Redis } = require('ioredis');
const Redlock = require('redlock');
const job = require('./job.js');

job.run(async () => {
  const client = new Redis(job.server);
  client.on('error', (error) => console.log(`client: ${error}`));
  const redlock = new Redlock([client], { retryCount: 10_000, retryDelay: 4, retryJitter: 4 });
  for await (const number of job.assignedJobNumbers()) {
    await job.withRetries(async () => {
      let lock = await redlock.lock('mutex', 10_000);
      if (number % 10 === 9) lock = await lock.extend(10_000);
      await job.checkExclusive(() => job.record(number));
      await lock.unlock();
    });
  }
});
