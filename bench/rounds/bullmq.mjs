// Adds and runs BullMQ jobs, and prints the seconds and the client's CPU seconds that this took, as JSON.
// Usage: bullmq.mjs JOBS CONNECTIONS DATABASE wait|no-wait PORT...

import { createRequire } from 'node:module'

const { Queue, Worker } = createRequire(new URL('../../compat/', import.meta.url))('bullmq')
const [jobs, connections, db] = process.argv.slice(2, 5).map(Number)
const waitsForReplica = process.argv[5] === 'wait'
const ports = process.argv.slice(6).map(Number)
const name = `bench-${process.pid}`

function fail(error) {
  console.error(error)
  process.exit(1)
}

// Waits until one replica has fsynced all earlier writes of this connection, given `appendfsync always`.
async function replicate(owner) {
  if (waitsForReplica) await (await owner.client).call('WAIT', 1, 0)
}

let [added, completed] = [0, 0]
let finish
const finished = new Promise((resolve) => (finish = resolve))
const options = Array.from({ length: connections }, (_, index) => ({ connection: { host: '127.0.0.1', port: ports[index % ports.length], db } }))
const queues = options.map((option) => new Queue(name, option).on('error', fail))
// One script completes a job and fetches the next, so waiting at the start of a job covers both.
const workers = options.map((option) => {
  const worker = new Worker(name, () => replicate(worker), option)
  return worker.on('error', fail).on('failed', (_, error) => fail(error)).on('completed', () => ++completed === jobs && finish())
})
await Promise.all([...queues, ...workers].map((owner) => owner.waitUntilReady()))

async function produce(queue) {
  while (added++ < jobs) {
    await queue.add('job', { payload: 'x'.repeat(100) }, { removeOnComplete: true })
    await replicate(queue)
  }
}

const [start, cpuBefore] = [performance.now(), process.cpuUsage()]
await Promise.all([...queues.map(produce), finished])
const { user, system } = process.cpuUsage(cpuBefore)
console.log(JSON.stringify({ seconds: (performance.now() - start) / 1000, cpu_seconds: (user + system) / 1e6 }))
process.exit(0)
