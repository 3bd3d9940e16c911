'use strict';
// Settings and helpers for the processes that compat/jobs.py starts to test a framework: senders, which
// submit numbered jobs, and workers, which run them. job.py is the equivalent for Python.
//
// The processes record each completed job as a line in a shared file, from which compat/jobs.py learns how
// many times each job ran.

const fs = require('fs');

const env = process.env;
const [host, port] = env.JOBS_SERVER.split(':');
/** The index of this process among the senders, or among the workers. */
const processIndex = Number(env.JOBS_NUMBER);
/** The number of senders. If the framework has workers, there are as many workers as senders. */
const senderCount = Number(env.JOBS_PROCESSES);
/** The total number of jobs that all senders together submit. */
const totalJobs = Number(env.JOBS_COUNT);
/** How long a sender pauses after each job. The pause is 0 unless the test kills servers. */
const pauseMs = Number(env.JOBS_PAUSE_S) * 1000;
/** Whether compat/jobs.py kills and restarts servers during this test (`--kill`). */
const testKillsServers = pauseMs > 0;
/** How long `withRetries` keeps retrying. */
const RETRY_TIMEOUT_MS = 60_000;

const server = { host, port: Number(port) };
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Appends `event` to the shared file as one line. The append is atomic, so concurrent writers do not
 * interleave.
 */
function record(event) {
  fs.appendFileSync(env.JOBS_MARKS, `${event}\n`);
}

/**
 * Yields the job numbers that are assigned to this sender. Pauses after each number if the test kills
 * servers.
 */
async function* assignedJobNumbers() {
  for (let jobNumber = processIndex; jobNumber < totalJobs; jobNumber += senderCount) {
    yield jobNumber;
    if (testKillsServers) await sleep(pauseMs);
  }
}

/** Returns the result of `work`. If the test kills servers, retries after errors, as an application would. */
async function withRetries(work) {
  const deadline = Date.now() + RETRY_TIMEOUT_MS;
  for (;;) {
    try {
      return await work();
    } catch (error) {
      if (!testKillsServers || Date.now() > deadline) throw error;
      console.log(`retrying after ${error}`);
      await sleep(100);
    }
  }
}

/**
 * Runs `work` and checks mutual exclusion: records a violation if another process is inside this function at
 * the same time. The check uses a file that exists only while some process is inside the function.
 */
async function checkExclusive(work) {
  const path = `${env.JOBS_MARKS}.held`;
  try {
    fs.closeSync(fs.openSync(path, 'wx'));
  } catch {
    record('wrong: two holders of one lock');
  }
  await work();
  fs.rmSync(path, { force: true });
}

/** Runs `work` and then exits the process, with status 1 if `work` has failed. */
function run(work) {
  work().then(() => process.exit(0), (error) => {
    console.error(error);
    process.exit(1);
  });
}

module.exports = {
  server, processIndex, senderCount, totalJobs, testKillsServers,
  sleep, record, assignedJobNumbers, withRetries, checkExclusive, run,
};
