'use strict';
// Common code of the Node.js programs that compat/run.py starts to test a client library: parses the
// arguments, runs the test cases in order, and prints the results.
//
// The arguments and the output are the same as in harness/runner.py. The output has one line of JSON per
// case, with the fields `client`, `case`, `ok`, `detail` and `ms`. A case fails by throwing. Each case has
// its own deadline, and opens its own connections.

const CASE_TIMEOUT_MS = 100_000;
const DETAIL_CHARS_MAX = 500;

/**
 * Parses the command line into a job: the client to test, the nodes, the cases to run, and their options.
 * `Job` in harness/runner.py explains the fields.
 */
function parseArguments(argv) {
  const job = { itemCount: 10_000, mayFlush: false };
  for (let i = 0; i < argv.length; i += 1) {
    // For example, `--item-count` becomes `itemCount`.
    const name = argv[i].slice(2).replace(/-(.)/g, (_, letter) => letter.toUpperCase());
    if (name === 'mayFlush') job.mayFlush = true;
    else job[name] = argv[(i += 1)];
  }
  job.itemCount = Number(job.itemCount);
  job.nodes = job.nodes.split(',');
  job.cases = job.cases.split(',');
  // `job.key` gives all keys of a case the same hash tag, so that cluster clients accept them in one command.
  // `job.untaggedKey` adds no hash tag, so its keys are spread over many slots.
  job.key = (caseName, suffix = '') => `{${job.prefix}:${caseName}}:${suffix}`;
  job.untaggedKey = (caseName, suffix = '') => `${job.prefix}:${caseName}:${suffix}`;
  return job;
}

/**
 * Runs the cases that the command line selects, and then exits. `cases` maps case names to async functions.
 */
async function run(cases) {
  const job = parseArguments(process.argv.slice(2));
  for (const name of job.cases) {
    const startMs = Date.now();
    let detail = '';
    let timer;
    const deadline = new Promise((_, reject) => {
      timer = setTimeout(() => reject(new Error(`the case took more than ${CASE_TIMEOUT_MS} ms`)), CASE_TIMEOUT_MS);
    });
    try {
      await Promise.race([cases[name](job), deadline]);
    } catch (error) {
      detail = formatError(error);
    }
    clearTimeout(timer);
    const line = { client: job.client, case: name, ok: detail === '', detail, ms: Date.now() - startMs };
    await new Promise((resolve) => process.stdout.write(`${JSON.stringify(line)}\n`, resolve));
  }
  process.exit(0);
}

/** Formats an error as one line, including the location in workload.js that threw it. */
function formatError(error) {
  const stack = (error && error.stack) || '';
  const frame = stack.split('\n').find((line) => line.includes('workload.js')) || '';
  return `${error && error.name}: ${error && error.message} ${frame.trim()}`.slice(0, DETAIL_CHARS_MAX);
}

/** Throws unless `actual` and `expected` have the same JSON form. Buffers are compared byte for byte. */
function equal(actual, expected, label = 'reply') {
  const isEqual = Buffer.isBuffer(expected)
    ? Buffer.isBuffer(actual) && actual.equals(expected)
    : JSON.stringify(actual) === JSON.stringify(expected);
  if (!isEqual) throw new Error(`${label}: expected ${abbreviate(expected)}, got ${abbreviate(actual)}`);
}

/** Throws unless `low <= actual <= high`. */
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
 * Calls `request` and returns its result. A call that fails is retried for up to five seconds, so that the
 * client has time to reconnect.
 */
async function withRetries(request) {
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

module.exports = { run, equal, between, sleep, withRetries };
