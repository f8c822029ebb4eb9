// Repeats BullMQ's addBulk, at least once, and prints the number of calls and their seconds as JSON.
// Usage: add_bulk.mjs PORT JOBS SECONDS

import { createRequire } from 'node:module'

const { Queue } = createRequire(new URL('../../compat/', import.meta.url))('bullmq')
const [port, count, seconds] = process.argv.slice(2).map(Number)
const queue = new Queue(`bulk-${process.pid}`, { connection: { host: '127.0.0.1', port } })
const jobs = Array.from({ length: count }, () => ({ name: 'job', data: { payload: 'x'.repeat(100) } }))
// Connects, and loads the script.
await queue.addBulk(jobs.slice(0, 1))

const start = performance.now()
const elapsed = () => (performance.now() - start) / 1000
let calls = 0
do {
  await queue.addBulk(jobs)
  calls++
} while (elapsed() < seconds)
console.log(JSON.stringify({ calls, seconds: elapsed() }))
process.exit(0)
