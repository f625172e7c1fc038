// BullMQ: plain, delayed and prioritized jobs, results and events.

const assert = require("node:assert/strict");
const { Queue, QueueEvents, Worker } = require("bullmq");
const journal = require("./journal");

const { hostname, port, pathname } = new URL(journal.url);
const connection = { host: hostname, port: Number(port), db: Number(pathname.slice(1)) };
const OPTIONS = [{ delay: 1000 }, {}, {}, { priority: 5 }, {}];

async function square({ data: { number } }) {
  journal.record("executed", number);
  return number * number;
}

async function main() {
  const queue = new Queue("squares", { connection });
  const events = new QueueEvents("squares", { connection });
  await events.waitUntilReady();
  const jobs = await journal.repeat((number) => queue.add("square", { number }, OPTIONS[number % OPTIONS.length]));
  for (const [number, job] of jobs) assert.equal(await job.waitUntilFinished(events), number * number);
  assert.ok((await queue.getCompletedCount()) >= jobs.size);
  assert.equal((await queue.getWorkers()).length, 1);
  await events.close();
  await queue.close();
}

if (process.argv[2] === "worker") new Worker("squares", square, { connection });
else main();
