// BullMQ cleans, drains and obliterates a long queue. See backlogs.py.

const assert = require("node:assert/strict");
const { Queue } = require("bullmq");
const Redis = require("ioredis");

const [port, jobs] = process.argv.slice(2).map(Number);
const db = new Redis(port, "127.0.0.1");
const queue = new Queue("backlog", { connection: { host: "127.0.0.1", port } });

async function step(name, count, clear) {
  // Copies of one job fill the queue much sooner than a script for each job.
  const fields = await db.hgetall(queue.toKey((await queue.add("job", {})).id));
  for (let at = 1; at < count; at += 250) {
    const ids = Array.from({ length: Math.min(250, count - at) }, (_, offset) => `${name}-${at + offset}`);
    await db.multi([...ids.map((id) => ["hset", queue.toKey(id), fields]), ["lpush", queue.toKey("wait"), ids]]).exec();
  }
  assert.equal((await queue.getJob(`${name}-1`)).name, "job");
  assert.equal(await queue.getWaitingCount(), count);
  console.log(`${name} ${count} jobs`);
  await clear();
  console.log();
  assert.equal(await queue.count(), 0);
  assert.equal(await queue.getJob(`${name}-1`), undefined);
}

async function main() {
  await step("clean", jobs / 10, () => queue.clean(0, 0, "wait"));
  await step("drain", jobs, () => queue.drain());
  await step("obliterate", jobs, () => queue.obliterate());
  await queue.close();
  db.disconnect();
}

main();
