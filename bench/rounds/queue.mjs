// Passes jobs through a list, and prints the seconds and the client's CPU seconds that this took, as JSON.
// Usage: queue.mjs pop|move JOBS CONNECTIONS DATABASE wait|no-wait PORT...

import { createRequire } from 'node:module'

const Redis = createRequire(new URL('../../compat/', import.meta.url))('ioredis')
const JOB_BYTES = 400
const isReliable = process.argv[2] === 'move'
const [jobs, connections, db] = process.argv.slice(3, 6).map(Number)
const waitsForReplica = process.argv[6] === 'wait'
const ports = process.argv.slice(7).map(Number)
const [waiting, active] = ['waiting', 'active'].map((name) => `{bench-${process.pid}}:${name}`)

// WAIT is sent right behind the command, so it costs no round trip of its own.
async function durably(client, ...command) {
  const replies = [client.call(...command)]
  if (waitsForReplica) replies.push(client.call('WAIT', 1, 0))
  return (await Promise.all(replies))[0]
}

let [added, taken] = [0, 0]

async function produce(client) {
  while (added < jobs) await durably(client, 'LPUSH', waiting, String(added++).padEnd(JOB_BYTES, 'x'))
}

async function work(client) {
  while (taken++ < jobs) {
    if (!isReliable) {
      await durably(client, 'BRPOP', waiting, 0)
      continue
    }
    const job = await durably(client, 'BLMOVE', waiting, active, 'RIGHT', 'LEFT', 0)
    if ((await durably(client, 'LREM', active, -1, job)) !== 1) throw new Error('a job is not in the list of active jobs')
  }
}

const connect = () => Array.from({ length: connections }, (_, index) => new Redis({ host: '127.0.0.1', port: ports[index % ports.length], db }))
const [producers, workers] = [connect(), connect()]
await Promise.all([...producers, ...workers].map((client) => client.ping()))
const [start, cpuBefore] = [performance.now(), process.cpuUsage()]
await Promise.all([...producers.map(produce), ...workers.map(work)])
const { user, system } = process.cpuUsage(cpuBefore)
console.log(JSON.stringify({ seconds: (performance.now() - start) / 1000, cpu_seconds: (user + system) / 1e6 }))
process.exit(0)
