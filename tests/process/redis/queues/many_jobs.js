// Jobs for BullMQ, which note their numbers. `node many_jobs.js COUNT` adds them; without a count it works on them.
const { appendFileSync } = require("fs");
const { Queue, Worker } = require("bullmq");

const connection = { host: "127.0.0.1", port: Number(process.env.REDIS_PORT), maxRetriesPerRequest: null };

async function add(count) {
  const queue = new Queue("jobs", { connection });
  for (let number = 0; number < count; number++) await queue.add("note", { number });
  await queue.close();
}

if (process.argv[2]) {
  add(Number(process.argv[2]));
} else {
  const worker = new Worker("jobs", async (job) => appendFileSync("done", `${job.data.number}\n`), { connection });
  process.on("SIGTERM", () => worker.close().then(() => process.exit(0)));
}
