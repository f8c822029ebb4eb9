// The producers and workers in Node.js that compat/jobs runs. Usage: workers.mjs LIBRARY produce|work

import { appendFileSync } from 'node:fs'
import { createInterface } from 'node:readline'

const [library, mode] = process.argv.slice(2)
const server = { host: '127.0.0.1', port: Number(process.env.JOBS_PORT), db: Number(process.env.JOBS_DATABASE) }
// By default these libraries redeliver a job after 5 to 30 seconds, and fail it the second time.
const STALL_MS = 1000
const stalling = { lockDuration: 2 * STALL_MS, stalledInterval: STALL_MS, maxStalledCount: 100 }

const log = (event, number) => appendFileSync(process.env.JOBS_LOG, `${event} ${number}\n`)
const job = async ({ data }) => log('done', data.number)
const report = (error) => console.error(error.message)

// For each library, a function that starts a worker and one that returns a function to queue a job.
const LIBRARIES = {
  async bullmq() {
    const { Queue, Worker } = await import('bullmq')
    return {
      work: () => new Worker('bullmq', job, { connection: server, ...stalling }).on('error', report),
      producer() {
        const queue = new Queue('bullmq', { connection: server }).on('error', report)
        return (data) => queue.add('job', data)
      },
    }
  },
  async bull() {
    const { default: Bull } = await import('bull')
    const queue = new Bull('bull', { redis: server, settings: stalling }).on('error', report)
    return { work: () => queue.process(job), producer: () => (data) => queue.add(data) }
  },
  async 'bee-queue'() {
    const { default: Bee } = await import('bee-queue')
    const queue = new Bee('bee', { redis: server, isWorker: mode === 'work', stallInterval: STALL_MS }).on('error', report)
    return {
      work() {
        queue.process(job)
        queue.checkStalledJobs(STALL_MS, (error) => error && report(error))
      },
      producer: () => (data) => queue.createJob(data).save(),
    }
  },
}

const { work, producer } = await LIBRARIES[library]()
if (mode === 'work') {
  work()
} else {
  const enqueue = producer()
  for await (const line of createInterface({ input: process.stdin })) {
    await enqueue({ number: Number(line) }).then(() => log('queued', line), report)
  }
  process.exit(0)
}
