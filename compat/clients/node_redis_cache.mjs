// The client-side cache of node-redis on the first node, while every node writes.
// Usage: node node_redis_cache.mjs PORT ...

import { setTimeout as sleep } from 'node:timers/promises'
import { BasicClientSideCache, createClient } from 'redis'
import { equal, finish, run } from './report.mjs'

const ports = process.argv.slice(2).map(Number)
const cache = new BasicClientSideCache()
const client = await createClient({ socket: { port: ports[0] }, RESP: 3, clientSideCache: cache }).connect()
const writers = await Promise.all(ports.map((port) => createClient({ socket: { port } }).connect()))

async function eventually(read, wanted) {
  const deadline = Date.now() + 30_000
  while ((await read()) !== wanted && Date.now() < deadline) await sleep(5)
  equal(await read(), wanted)
}

await run('a write through any node invalidates', async () => {
  for (const [index, writer] of [...writers, ...writers].entries()) {
    await writer.hSet('profile', 'visits', index)
    await eventually(() => client.hGet('profile', 'visits'), String(index))
    const before = cache.stats().hitCount
    for (let read = 0; read < 50; read += 1) await client.hGet('profile', 'visits')
    equal(cache.stats().hitCount - before >= 50 - ports.length, true)
  }
})

await run('a flush invalidates', async () => {
  await writers.at(-1).flushAll()
  await eventually(() => client.hGet('profile', 'visits'), null)
})

finish()
