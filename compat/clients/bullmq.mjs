// BullMQ: jobs that are done, delayed, repeated after an error and put first. Usage: bullmq.mjs PORT

import { Queue, QueueEvents, Worker } from 'bullmq'
import { equal, finish, port, run } from './report.mjs'

// A database with all keys in one slot, as several nodes need it.
const options = { connection: { host: '127.0.0.1', port, db: 21, maxRetriesPerRequest: null } }
const PATIENCE = 20_000

// A job fails as often as its data says.
async function work({ data, attemptsMade }) {
  if (attemptsMade < (data.failures ?? 0)) throw new Error('not yet')
  return data.number * 2
}

async function jobs() {
  const name = `numbers-${process.pid}`
  const [queue, events] = [new Queue(name, options), new QueueEvents(name, options)]
  await events.waitUntilReady()
  const worker = new Worker(name, work, { ...options, concurrency: 3 })
  try {
    const many = await queue.addBulk(Array.from({ length: 5 }, (_, number) => ({ name: 'plain', data: { number } })))
    equal(await Promise.all(many.map((job) => job.waitUntilFinished(events, PATIENCE))), [0, 2, 4, 6, 8])
    for (const [data, how] of [
      [{ number: 5 }, { delay: 200 }],
      [{ number: 6, failures: 1 }, { attempts: 2, backoff: 50 }],
      [{ number: 7 }, { priority: 1 }],
    ]) {
      const job = await queue.add('special', data, how)
      equal(await job.waitUntilFinished(events, PATIENCE), 2 * data.number)
    }
    equal([await queue.getCompletedCount(), await queue.getFailedCount()], [8, 0])
  } finally {
    await worker.close()
    await events.close()
    await queue.obliterate({ force: true })
    await queue.close()
  }
}

await run('jobs are done once each, late, again or first', jobs)
finish()
