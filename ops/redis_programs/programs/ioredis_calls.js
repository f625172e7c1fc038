// ioredis with transactions: every acknowledged increment is applied once.

const assert = require("node:assert/strict");
const Redis = require("ioredis");
const journal = require("./journal");

async function main() {
  const db = new Redis(journal.url);
  const keys = await journal.repeat(async (number) => {
    const key = `count:${number}`;
    assert.equal(await db.incr(key), 1);
    assert.deepEqual(await db.multi().incr(key).expire(key, 3600).exec(), [[null, 2], [null, 1]]);
    return key;
  });
  for (const key of keys.values()) assert.equal(await db.get(key), "2");
  await db.quit();
}

main();
