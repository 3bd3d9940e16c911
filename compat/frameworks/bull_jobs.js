'use strict';
// Tests the job queue Bull with plain, delayed and prioritized jobs. With the argument `work`, this script is
// a worker that runs jobs. Without that argument, the script sends jobs.

const Queue = require('bull');
const job = require('./job.js');

// If the test kills servers, make Bull requeue interrupted ("stalled") jobs sooner and more often than it
// does by default.
const fastRecovery = { lockDuration: 5_000, stalledInterval: 2_000, maxStalledCount: 10 };
const queue = new Queue('jobs', { redis: job.server, settings: job.testKillsServers ? fastRecovery : {} });
queue.on('error', (error) => console.log(`queue: ${error}`));

async function send() {
  for await (const number of job.assignedJobNumbers()) {
    const options = { attempts: 3, removeOnComplete: 100 };
    if (number % 10 === 9) options.delay = 200;
    if (number % 10 === 5) options.priority = 2;
    await job.withRetries(() => queue.add({ number }, options));
  }
}

if (process.argv.includes('work')) queue.process(4, async ({ data }) => job.record(data.number));
else job.run(send);
