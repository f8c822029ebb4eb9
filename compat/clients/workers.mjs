// The producers and workers in Node.js that compat/jobs runs. Usage: workers.mjs LIBRARY produce|work|held

import assert from 'node:assert/strict'
import { appendFileSync } from 'node:fs'
import { createInterface } from 'node:readline'

const [library, mode] = process.argv.slice(2)
const server = { host: process.env.JOBS_HOST, port: Number(process.env.JOBS_PORT), db: Number(process.env.JOBS_DATABASE) }
// By default these libraries redeliver a job after 5 to 30 seconds, and fail it the second time.
const STALL_MS = 1000
const stalling = process.env.JOBS_DEFAULTS ? {} : { lockDuration: 2 * STALL_MS, stalledInterval: STALL_MS, maxStalledCount: 100 }

const log = (event, number) => appendFileSync(process.env.JOBS_LOG, `${event} ${number}\n`)
const job = async ({ data }) => log('done', data.number)

function report(error) {
  console.error(error.message)
  log('error', 0)
}

// Sends each kind of write to keys that are new, and throws unless each has taken effect once. Then queues the job.
async function enqueueWithWrites(client, queue, { number }) {
  const key = `${library}:${number}`
  const replies = [
    await client.set(key, 1),
    await client.incr(key),
    await client.get(key),
    await client.multi().incr(key).expire(key, 600).exec(),
    await Promise.all([client.set(`${key}:a`, 1), client.set(`${key}:b`, 1)]),
    await client.del(`${key}:a`),
  ]
  assert.equal(replies.flat(2).filter(Boolean).join(' '), 'OK 2 2 3 1 OK OK 1')
  await client.rpush(queue, number)
}

// Runs the jobs whose numbers `fetch` returns.
async function runJobs(fetch) {
  for (;;) {
    await fetch().then((number) => number && log('done', number), report)
  }
}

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
  async 'ioredis-plain'() {
    const { Redis } = await import('ioredis')
    const client = new Redis(server).on('error', report)
    const queue = `{celery}${library}`
    return {
      work: () => runJobs(async () => (await client.blpop(queue, 1))?.[1]),
      producer: () => (data) => enqueueWithWrites(client, queue, data),
    }
  },
  // Its own node may fail, so it moves each job to a second list.
  async 'ioredis-cluster'() {
    const { Cluster } = await import('ioredis')
    const client = new Cluster([server]).on('error', report)
    const queue = `{celery}${library}`
    return {
      work: () => runJobs(() => client.blmove(queue, `${queue}:taken`, 'LEFT', 'RIGHT', 1)),
      producer: () => (data) => enqueueWithWrites(client, queue, data),
      held: () => client.lrange(`${queue}:taken`, 0, -1),
    }
  },
}

const { work, producer, held } = await LIBRARIES[library]()
if (mode === 'work') {
  work()
} else if (mode === 'held') {
  for (const number of await held()) log('held', number)
  process.exit(0)
} else {
  const enqueue = producer()
  for await (const line of createInterface({ input: process.stdin })) {
    await enqueue({ number: Number(line) }).then(() => log('queued', line), report)
  }
  process.exit(0)
}
