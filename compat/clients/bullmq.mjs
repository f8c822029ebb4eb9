// BullMQ: jobs that are done, delayed, repeated after an error, put first and cleaned up. Usage: bullmq.mjs PORT

import { Queue, QueueEvents, Worker } from 'bullmq'
import { nodePorts } from './nodes.mjs'
import { equal, finish, port, run } from './report.mjs'

const options = { connection: { host: '127.0.0.1', port, maxRetriesPerRequest: null } }
const PATIENCE = 20_000
const CLEANED = 3000

// A job fails as often as its data says.
async function work({ data, attemptsMade }) {
  if (attemptsMade < (data.failures ?? 0)) throw new Error('not yet')
  return data.number * 2
}

async function jobs(options) {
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

// One script finds and deletes all of these jobs, whose keys it does not declare.
async function clean() {
  const queue = new Queue(`cleaned-${process.pid}`, options)
  try {
    const added = await queue.addBulk(Array.from({ length: CLEANED }, (_, number) => ({ name: 'plain', data: { number } })))
    equal((await queue.clean(0, 0, 'wait')).length, CLEANED)
    equal([await queue.getWaitingCount(), await queue.getJob(added.at(-1).id)], [0, undefined])
  } finally {
    await queue.close()
  }
}

async function listWorkers() {
  const name = `listed-${process.pid}`
  const connections = (await nodePorts(port)).map((port) => ({ ...options.connection, port }))
  const workers = connections.map((connection, index) => new Worker(name, work, { connection, name: `w${index}` }))
  const queues = connections.map((connection) => new Queue(name, { connection }))
  try {
    await Promise.all(workers.map((worker) => worker.waitUntilReady()))
    for (const queue of queues) {
      // A node that is slow to answer is left out of one listing.
      const deadline = Date.now() + PATIENCE
      let found = []
      while (found.length < workers.length && Date.now() < deadline) found = await queue.getWorkers()
      equal(found.map(({ rawname }) => rawname.split(':').at(-1)).sort(), workers.map(({ opts }) => opts.name).sort())
    }
  } finally {
    await Promise.all([...workers, ...queues].map((each) => each.close()))
  }
}

await run('jobs are done once each, late, again or first', jobs, options)
await run('the same in database 16', jobs, { connection: { ...options.connection, db: 16 } })
await run(`clean removes ${CLEANED} jobs`, clean)
await run('getWorkers on each node finds the workers of all nodes', listWorkers)
finish()
