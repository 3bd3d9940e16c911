'use strict';
// Tests the job queue BullMQ with plain, delayed and prioritized jobs. With the argument `work`, this script
// is a worker that runs jobs. Without that argument, the script sends jobs.

const { Queue, Worker } = require('bullmq');
const job = require('./job.js');

async function send() {
  const queue = new Queue('jobs', { connection: job.server });
  queue.on('error', (error) => console.log(`queue: ${error}`));
  for await (const number of job.assignedJobNumbers()) {
    const options = { attempts: 3, removeOnComplete: 100 };
    if (number % 10 === 9) options.delay = 200;
    if (number % 10 === 5) options.priority = 2;
    await job.withRetries(() => queue.add('do', { number }, options));
  }
}

function work() {
  // If the test kills servers, make BullMQ requeue interrupted ("stalled") jobs sooner and more often than it
  // does by default.
  const fastRecovery = { lockDuration: 5_000, stalledInterval: 2_000, maxStalledCount: 10 };
  const options = { connection: job.server, concurrency: 4, ...(job.testKillsServers ? fastRecovery : {}) };
  const worker = new Worker('jobs', async ({ data }) => job.record(data.number), options);
  worker.on('error', (error) => console.log(`worker: ${error}`));
}

if (process.argv.includes('work')) work();
else job.run(send);
