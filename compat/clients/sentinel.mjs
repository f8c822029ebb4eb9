// A list as a queue, through the Sentinel clients of Node.js, for `compat/jobs --sentinel`. Usage: sentinel.mjs LIBRARY produce|work

import { appendFileSync } from 'node:fs'
import { createInterface } from 'node:readline'
import { setTimeout } from 'node:timers/promises'

const [library, mode] = process.argv.slice(2)
const sentinels = process.env.JOBS_SENTINELS.split(',').map((port) => ({ host: '127.0.0.1', port: Number(port) }))
const name = 'any-name'

const log = (event, number) => appendFileSync(process.env.JOBS_LOG, `${event} ${number}\n`)
const report = (error) => console.error(error.message ?? error)

const LIBRARIES = {
  async ioredis() {
    const { Redis } = await import('ioredis')
    const client = new Redis({ sentinels, name, failoverDetector: true }).on('error', report)
    return { push: (number) => client.rpush(library, number), pop: async () => (await client.blpop(library, 0))[1] }
  },
  async 'node-redis'() {
    const { createSentinel } = await import('redis')
    const client = await createSentinel({ sentinelRootNodes: sentinels, name }).on('error', report).connect()
    return { push: (number) => client.rPush(library, number), pop: async () => (await client.blPop(library, 0)).element }
  },
}

const { push, pop } = await LIBRARIES[library]()
if (mode === 'produce') {
  for await (const number of createInterface({ input: process.stdin })) {
    await push(number).then(() => log('queued', number), report)
  }
  process.exit(0)
}
for (;;) {
  await pop().then((number) => log('done', number), (error) => setTimeout(100, error).then(report))
}
