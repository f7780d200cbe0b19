// A BullMQ application with default settings: node app.cjs COMMAND [ARGUMENT...]
// The environment variables are those of ../jobs.py. A command prints its result as JSON.
const { appendFileSync } = require("node:fs");
const { Queue, QueueEvents, Worker } = require("bullmq");

const { hostname, port } = new URL(process.env.JOBS_URL);
const options = { connection: { host: hostname, port: Number(port) } };
const record = (line) => appendFileSync(process.env.JOBS_FILE, `${line}\n`);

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
    new Worker("squares", square, options).on("error", crash);
  },

  // Records the ID of each job that the event stream reports as completed after this event.
  listen(lastEventId) {
    new QueueEvents("squares", { ...options, lastEventId })
      .on("completed", ({ jobId }) => record(jobId))
      .on("stalled", ({ jobId }) => crash(`job ${jobId} stalled`))
      .on("error", crash);
  },
};

const commands = {
  async submit(queue, first, end) {
    for (let number = first; number < end; number++) await queue.add("square", { number });
    return null;
  },

  // Returns the number, result and attempt count of the most recently completed jobs.
  async results(queue, count) {
    const jobs = await queue.getCompleted(0, count - 1);
    return jobs.map((job) => [job.data.number, job.returnvalue, job.attemptsStarted]);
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
