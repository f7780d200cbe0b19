// A BullMQ application with default settings: node app.cjs COMMAND [ARGUMENT...]
// The environment variables are those of ../jobs.py. A command prints its result as JSON.
const { appendFileSync } = require("node:fs");
const { Queue, QueueEvents, Worker } = require("bullmq");

const { hostname, port } = new URL(process.env.JOBS_URL);
const options = { connection: { host: hostname, port: Number(port) } };
const record = (line, file = process.env.JOBS_FILE) => appendFileSync(file, `${line}\n`);

function crash(error) {
  console.error(error);
  process.exit(1);
}

const services = {
  // Processes jobs until it is killed.
  work() {
    const square = async ({ data: { number } }) => {
      if (number >= 0) record(number);
      return number * number;
    };
    // An outage can outlast a job's 30 s lock. The job then runs again, which the accounting checks.
    const isLostLock = ({ message }) => /Missing lock|could not renew lock/.test(message);
    new Worker("squares", square, options).on("error", (error) => isLostLock(error) || crash(error));
  },

  // Records the ID of each job that the event stream reports as completed after this event.
  listen(lastEventId) {
    new QueueEvents("squares", { ...options, lastEventId })
      .on("completed", ({ jobId }) => record(jobId))
      .on("error", crash);
  },
};

const commands = {
  // Adds a job that is left out of the accounting.
  async sample(queue) {
    return (await queue.add("square", { number: -1 })).id;
  },

  // ioredis has no command timeout, so an enqueue waits through an outage and must not fail.
  async submit(queue, first, end) {
    for (let number = first; number < end; number++) {
      await queue.add("square", { number });
      record(number, process.env.JOBS_ACKNOWLEDGED);
    }
    return null;
  },

  // Returns the number, success and result of each job that exists in this range of IDs.
  async records(queue, first, end) {
    const found = [];
    for (let at = first; at < end; at += 500) {
      const ids = Array.from({ length: Math.min(500, end - at) }, (_, index) => `${at + index}`);
      for (const job of await Promise.all(ids.map((id) => queue.getJob(id)))) {
        if (!job) continue;
        found.push([job.data.number, Boolean(job.finishedOn) && !job.failedReason, job.returnvalue]);
      }
    }
    return found;
  },

  counts: (queue) => queue.getJobCounts(),
};

async function run(name, numbers) {
  const queue = new Queue("squares", options).on("error", crash);
  console.log(JSON.stringify(await commands[name](queue, ...numbers)));
  await queue.close();
}

const [name, ...args] = process.argv.slice(2);
if (name in services) services[name](...args);
else run(name, args.map(Number)).catch(crash);
