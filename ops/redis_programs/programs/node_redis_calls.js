// node-redis and the session store connect-redis: every acknowledged value remains.

const assert = require("node:assert/strict");
const { promisify } = require("node:util");
// connect-redis exports itself only for `import`, which does not search NODE_PATH.
const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
const { createClient } = require("redis");
const journal = require("./journal");

async function main() {
  const client = await createClient({ url: journal.url }).connect();
  const store = new RedisStore({ client });
  const save = promisify(store.set).bind(store);
  const load = promisify(store.get).bind(store);
  const users = await journal.repeat(async (user) => {
    await save(`id${user}`, { cookie: {}, user });
    assert.deepEqual(await client.multi().incr(`count:${user}`).incr(`count:${user}`).exec(), [1, 2]);
  });
  for (const user of users.keys()) {
    assert.equal((await load(`id${user}`)).user, user);
    assert.equal(await client.get(`count:${user}`), "2");
  }
  await client.quit();
}

main();
