'use strict';
// Common code of the Node.js programs that compat/run.py starts to test a client library: parses the
// arguments, runs the test cases in order, and prints the results.
//
// The arguments and the output are the same as in harness/runner.py. The output has one line of JSON per
// case, with the fields `client`, `case`, `ok`, `detail` and `ms`. A case fails by throwing. Each case has
// its own deadline, and opens its own connections.

const CASE_MS = 100_000;
const DETAIL_CHARS_MAX = 500;

/**
 * Parses the command line into a job: the client to test, the nodes, the cases to run, and their options.
 * `Job` in harness/runner.py explains the fields.
 */
function parseArguments(argv) {
  const job = { many: 10_000, flush: false };
  for (let i = 0; i < argv.length; i += 1) {
    const name = argv[i].slice(2);
    if (name === 'flush') job.flush = true;
    else job[name] = argv[(i += 1)];
  }
  job.many = Number(job.many);
  job.nodes = job.nodes.split(',');
  job.cases = job.cases.split(',');
  // `job.key` gives all keys of a case the same hash tag, so that cluster clients accept them in one command.
  // `job.untaggedKey` adds no hash tag, so its keys are spread over many slots.
  job.key = (name, rest = '') => `{${job.prefix}:${name}}:${rest}`;
  job.untaggedKey = (name, rest = '') => `${job.prefix}:${name}:${rest}`;
  return job;
}

/**
 * Runs the cases that the command line selects, and then exits. `cases` maps case names to async functions.
 */
async function run(cases) {
  const job = parseArguments(process.argv.slice(2));
  for (const name of job.cases) {
    const started = Date.now();
    let detail = '';
    let timer;
    const deadline = new Promise((_, reject) => {
      timer = setTimeout(() => reject(new Error(`the case took more than ${CASE_MS} ms`)), CASE_MS);
    });
    try {
      await Promise.race([cases[name](job), deadline]);
    } catch (error) {
      detail = describe(error);
    }
    clearTimeout(timer);
    const line = { client: job.client, case: name, ok: detail === '', detail, ms: Date.now() - started };
    await new Promise((resolve) => process.stdout.write(`${JSON.stringify(line)}\n`, resolve));
  }
  process.exit(0);
}

/** Formats an error as one line, including the location in workload.js that threw it. */
function describe(error) {
  const stack = (error && error.stack) || '';
  const frame = stack.split('\n').find((line) => line.includes('workload.js')) || '';
  return `${error && error.name}: ${error && error.message} ${frame.trim()}`.slice(0, DETAIL_CHARS_MAX);
}

/** Throws unless `actual` and `expected` have the same JSON form. Buffers are compared byte for byte. */
function equal(actual, expected, label = 'reply') {
  const same = Buffer.isBuffer(expected)
    ? Buffer.isBuffer(actual) && actual.equals(expected)
    : JSON.stringify(actual) === JSON.stringify(expected);
  if (!same) throw new Error(`${label}: expected ${abbreviate(expected)}, got ${abbreviate(actual)}`);
}

/** Fails unless `low <= actual <= high`. */
function between(actual, low, high, label = 'reply') {
  if (!(actual >= low && actual <= high)) throw new Error(`${label}: expected ${low}..${high}, got ${abbreviate(actual)}`);
}

function abbreviate(value) {
  if (Buffer.isBuffer(value)) return `${value.length} bytes ${value.subarray(0, 40).toString('latin1')}`;
  return String(JSON.stringify(value)).slice(0, 160);
}

/** Resolves after `ms` milliseconds. */
function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/**
 * Returns the result of `request`. If it fails, retries it for up to five seconds, so that the client can
 * reconnect.
 */
async function eventually(request) {
  const deadline = Date.now() + 5_000;
  for (;;) {
    try {
      return await request();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await sleep(50);
    }
  }
}

module.exports = { run, equal, between, sleep, eventually };
