'use strict';
// Settings and helpers for one process of a framework test, which compat/jobs.py starts. job.py is the equivalent for Python.

const fs = require('fs');

const env = process.env;
const [host, port] = env.JOBS_SERVER.split(':');
const number = Number(env.JOBS_NUMBER);
const processes = Number(env.JOBS_PROCESSES);
const count = Number(env.JOBS_COUNT);
const pauseMs = Number(env.JOBS_PAUSE_S) * 1000;
const faults = pauseMs > 0;
const RETRY_MS = 60_000;

const server = { host, port: Number(port) };
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Appends `event` to the shared file as one line. The append is atomic, so concurrent writers do not interleave. */
function record(event) {
  fs.appendFileSync(env.JOBS_MARKS, `${event}\n`);
}

/** Yields the job numbers that are assigned to this sender. Pauses after each if the test kills servers. */
async function* assignedNumbers() {
  for (let jobNumber = number; jobNumber < count; jobNumber += processes) {
    yield jobNumber;
    if (faults) await sleep(pauseMs);
  }
}

/** Returns the result of `work`. If the test kills servers, retries after errors, as an application would. */
async function withRetries(work) {
  const deadline = Date.now() + RETRY_MS;
  for (;;) {
    try {
      return await work();
    } catch (error) {
      if (!faults || Date.now() > deadline) throw error;
      console.log(`retrying after ${error}`);
      await sleep(100);
    }
  }
}

/** Runs `work` and checks mutual exclusion: records a violation if another process is inside this function at the same time. */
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

/** Runs `work` and then exits, with status 1 if it has failed. */
function run(work) {
  work().then(() => process.exit(0), (error) => {
    console.error(error);
    process.exit(1);
  });
}

module.exports = { server, number, processes, count, faults, sleep, record, assignedNumbers, withRetries, checkExclusive, run };
