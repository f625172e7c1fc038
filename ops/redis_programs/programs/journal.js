// Paces a program and records its work in files. journal.py describes the files and the functions.

const { AssertionError } = require("node:assert");
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const PAUSE_MS = 100;
const BACKLOG_MAX = 8;

function record(journal, event) {
  fs.appendFileSync(journal, `${event}\n`);
}

function hasBacklog(number) {
  if (!fs.existsSync("executed")) return false;
  return number - Math.max(...fs.readFileSync("executed", "utf8").split("\n").map(Number)) > BACKLOG_MAX;
}

async function repeat(step) {
  const results = new Map([[1, await step(1)]]);
  record("acknowledged", 1);
  while (!fs.existsSync("../go")) await sleep(PAUSE_MS);
  for (let number = 2; !fs.existsSync("../stop"); number++) {
    try {
      results.set(number, await step(number));
      record("acknowledged", number);
    } catch (error) {
      if (error instanceof AssertionError) throw error;
      console.error(error);
      record("errors", `step ${number}: ${JSON.stringify(String(error))}`);
    }
    do await sleep(PAUSE_MS);
    while (hasBacklog(Math.max(...results.keys())));
  }
  return results;
}

// Without this, the log would end with the text of a failed script instead of the error.
process.on("uncaughtException", (error) => {
  console.error(`${error.stack}\n${error}`);
  process.exit(1);
});

module.exports = { url: process.env.REDIS_URL, record, repeat };
