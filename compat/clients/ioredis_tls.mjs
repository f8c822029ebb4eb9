// ioredis over TLS, as a plain and as a cluster client.
// Usage: node ioredis_tls.mjs PORT CLUSTER_PORT CA_FILE CERT_FILE KEY_FILE

import { readFileSync } from 'node:fs'
import { Redis, Cluster } from 'ioredis'
import { binary, clusterPort, equal, finish, port, run } from './report.mjs'

const [ca, cert, key] = process.argv.slice(4).map((path) => readFileSync(path))
const tls = { ca, cert, key }

async function values(client) {
  const large = Buffer.alloc(900_000, binary)
  await client.set('large', large)
  equal(await client.getBuffer('large'), large)
  const keys = Array.from({ length: 200 }, (_, index) => `ioredis:${index}`)
  await Promise.all(keys.map((name) => client.set(name, name)))
  equal(await Promise.all(keys.map((name) => client.get(name))), keys)
}

async function blocking(client) {
  const popped = client.duplicate().blpop('ioredis:jobs', 30)
  await client.rpush('ioredis:jobs', 'job')
  equal(await popped, ['ioredis:jobs', 'job'])
}

const plain = new Redis(`rediss://localhost:${port}`, { tls })
await run('values', values, plain)
await run('a blocked client is woken', blocking, plain)
const cluster = new Cluster([{ host: '127.0.0.1', port: clusterPort }], { redisOptions: { tls } })
await run('values in cluster mode', values, cluster)
await run('cluster mode finds three nodes', () => equal(cluster.nodes().length, 3))
finish()
