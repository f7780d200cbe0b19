// An example Node.js client for the gRPC API.
//
//   npm install @grpc/grpc-js @grpc/proto-loader
//   cp labrpc/grpc/kv.proto docs/examples/client.mjs .
//   node client.mjs 127.0.0.1:7400
import { randomUUID } from "node:crypto";
import grpc from "@grpc/grpc-js";
import loader from "@grpc/proto-loader";

const file = new URL("kv.proto", import.meta.url).pathname;
const definition = loader.loadSync(file, { keepCase: true, longs: String }); // versions use up to 63 bits
const { Kv } = grpc.loadPackageDefinition(definition).shardkv.v1;
const kv = new Kv(process.argv[2], grpc.credentials.createInsecure()); // for TLS: createSsl(ca, key, certificate)

/** Call a method with up to 5 attempts. `request_id` is an idempotency key, so writes are safe to retry. */
async function ask(method, request) {
  for (let tries = 5; ; tries--) {
    try {
      return await new Promise((resolve, reject) => {
        const deadline = Date.now() + 10_000;
        kv[method](request, { deadline }, (error, reply) => (error ? reject(error) : resolve(reply)));
      });
    } catch (error) {
      const again = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED].includes(error.code);
      if (!again || tries === 1) throw error;
    }
  }
}

const key = Buffer.from("greeting");
await ask("Put", { key, value: Buffer.from("hello"), request_id: randomUUID() });
const { value, version } = await ask("Get", { key });
console.log(`${value} at version ${version}`);

try {
  await ask("Put", { key, value: Buffer.from("bye"), if_version: "0", request_id: randomUUID() });
} catch (error) {
  console.log(`${grpc.status[error.code]}: ${error.details}`); // the key already exists
}
kv.close();
