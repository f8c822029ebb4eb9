// What servers in Node.js are built on: job queues, rate limits, sessions. Usage: queues.mjs PORT

import { once } from 'node:events'
import { promisify } from 'node:util'
import Bee from 'bee-queue'
import Bull from 'bull'
import { RedisStore } from 'connect-redis'
import { Redis } from 'ioredis'
import { RateLimiterRedis } from 'rate-limiter-flexible'
import { createClient } from 'redis'
import { equal, finish, port, run } from './report.mjs'

async function bull() {
  const queue = new Bull('jobs', { redis: { port } })
  queue.process(2, async ({ data, attemptsMade }) => {
    if (data.fails > attemptsMade) throw new Error('once more')
    return data.number * 2
  })
  const jobs = await Promise.all([0, 1, 2].map((number) => queue.add({ number, fails: number }, { attempts: 3 })))
  equal(await Promise.all(jobs.map((job) => job.finished())), [0, 2, 4])
  equal(await (await queue.add({ number: 5 }, { delay: 200 })).finished(), 10)
  equal((await queue.getJobCounts()).completed, 4)
  await queue.pause()
  const many = await queue.addBulk(Array.from({ length: 200 }, (_, number) => ({ data: { number } })))
  equal([new Set(many.map(({ id }) => id)).size, await queue.count()], [200, 200])
  await queue.obliterate({ force: true })
  await queue.close()
}

async function bee() {
  const queue = new Bee('jobs', { redis: { port }, activateDelayedJobs: true })
  queue.process(async ({ data }) => data.number + 1)
  const job = queue.createJob({ number: 1 })
  const done = once(job, 'succeeded')
  await job.save()
  equal(await done, [2])
  equal((await queue.checkHealth()).succeeded, 1)
  await queue.close(100)
}

async function limits() {
  const client = new Redis(port)
  const limiter = new RateLimiterRedis({ storeClient: client, points: 2, duration: 60 })
  const hits = await Promise.allSettled([1, 2, 3].map(() => limiter.consume('user')))
  equal(hits.map(({ status }) => status), ['fulfilled', 'fulfilled', 'rejected'])
  client.disconnect()
}

async function sessions() {
  const client = await createClient({ url: `redis://127.0.0.1:${port}` }).connect()
  const store = new RedisStore({ client })
  const call = (name, ...given) => promisify(store[name].bind(store))(...given)
  const kept = { cookie: { maxAge: 60_000 }, user: 'ada' }
  await call('set', 'one', kept)
  equal(await call('get', 'one'), kept)
  equal((await call('all')).length, 1)
  await call('destroy', 'one')
  equal(await call('length'), 0)
  client.destroy()
}

await run('bull: jobs, retried and delayed', bull)
await run('bee-queue: jobs', bee)
await run('rate-limiter-flexible', limits)
await run('connect-redis', sessions)
finish()
