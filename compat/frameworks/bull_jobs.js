'use strict';
// Tests Bull with plain, delayed and prioritized jobs. Runs as a worker with the argument `work`, and otherwise as a sender.

const Queue = require('bull');
const job = require('./job.js');

const stalled = job.faults ? { lockDuration: 5_000, stalledInterval: 2_000, maxStalledCount: 10 } : {};
const queue = new Queue('jobs', { redis: job.server, settings: stalled });
queue.on('error', (error) => console.log(`queue: ${error}`));

async function send() {
  for await (const number of job.assignedNumbers()) {
    const options = { attempts: 3, removeOnComplete: 100 };
    if (number % 10 === 9) options.delay = 200;
    if (number % 10 === 5) options.priority = 2;
    await job.withRetries(() => queue.add({ number }, options));
  }
}

if (process.argv.includes('work')) queue.process(4, async ({ data }) => job.record(data.number));
else job.run(send);
