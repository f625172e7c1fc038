// Writes with ioredis as a Sentinel client, with the settings of the manual. fault_writes.py describes the steps.

const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");
const journal = require("./journal");

const plan = JSON.parse(fs.readFileSync("../plan.json"));
const sentinels = plan.sentinels.map((port) => ({ host: "127.0.0.1", port }));

function errorOf(call) {
  return call.then(() => "", String);
}

async function send(client, { wrapper, commands }) {
  if (!wrapper) return client.call(...commands[0]);
  for (const [error] of await client[wrapper](commands).exec()) {
    if (error) throw error;
  }
}

async function write(name) {
  const client = new Redis({ name: "mymaster", sentinels, sentinelCommandTimeout: 2000, failoverDetector: true });
  client.on("error", console.error);
  for (let number = 1; !fs.existsSync("../stop"); number++) {
    await sleep(1000 - (Date.now() % 1000) + Math.random() * plan.burst_s * 1000);
    const tag = `ioredis/${name}/${number}`;
    const form = JSON.parse(JSON.stringify(plan.forms[name]).replaceAll("@", tag));
    const began_s = Date.now() / 1000;
    const error = await errorOf(send(client, form));
    const step = { client: "ioredis", form: name, tag, began_s, ended_s: Date.now() / 1000, error };
    for (const key of form.values) {
      while (await errorOf(client.set(key, "new"))) await sleep(1000);
    }
    journal.record("steps", JSON.stringify(step));
  }
}

Promise.all(Object.keys(plan.forms).map(write)).then(() => process.exit());
