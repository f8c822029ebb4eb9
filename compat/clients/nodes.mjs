// What the checks need to know about the server's nodes.

import { Redis } from 'ioredis'

async function call(port, ...command) {
  const client = new Redis(port, '127.0.0.1')
  try {
    return await client.call(...command)
  } finally {
    client.disconnect()
  }
}

// The ports of all nodes; only the given one for a standalone Redis.
export async function nodePorts(port) {
  if (!(await call(port, 'INFO', 'cluster')).includes('cluster_enabled:1')) return [port]
  return [...(await call(port, 'CLUSTER', 'NODES')).matchAll(/:(\d+)@/g)].map(([, found]) => Number(found))
}

// Whether the answers of all masters add up to the whole.
export async function isSharded(port) {
  return (await nodePorts(port)).length === 1 || Object.values(await call(port, 'CONFIG', 'GET', 'cluster-mode')).includes('sharded')
}
