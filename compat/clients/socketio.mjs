// Socket.IO on two servers that find each other by messages. Usage: socketio.mjs PORT CLUSTER_PORT

import { createServer } from 'node:http'
import { once } from 'node:events'
import { setTimeout as sleep } from 'node:timers/promises'
import { createAdapter } from '@socket.io/redis-adapter'
import { Cluster, Redis } from 'ioredis'
import { Server } from 'socket.io'
import { io as connect } from 'socket.io-client'
import { isSharded, nodePorts } from './nodes.mjs'
import { clusterPort, equal, finish, port, run } from './report.mjs'

const connections = []

async function server(redis) {
  const pair = [redis(), redis()]
  connections.push(...pair)
  await Promise.all(pair.map((connection) => once(connection, 'ready')))
  const http = createServer()
  const io = new Server(http, { adapter: createAdapter(...pair, { requestsTimeout: 2000 }) })
  io.on('connection', (socket) => socket.on('join', (room, done) => { socket.join(room); done() }))
  await once(http.listen(0, '127.0.0.1'), 'listening')
  const client = connect(`http://127.0.0.1:${http.address().port}`, { transports: ['websocket'] })
  await once(client, 'connect')
  return { io, client }
}

async function broadcast(first, second) {
  const [one, other] = [await server(first), await server(second)]
  try {
    // A server listens some time after it was made.
    while (await one.io.of('/').adapter.serverCount() < 2) await sleep(5)
    const heard = Promise.all([one, other].map(({ client }) => once(client, 'news')))
    one.io.emit('news', 'all')
    equal((await heard).map(([text]) => text), ['all', 'all'])
    await other.client.emitWithAck('join', 'room')
    const alone = once(other.client, 'news')
    one.io.to('room').emit('news', 'some')
    equal(await alone, ['some'])
    equal((await one.io.fetchSockets()).length, 2)
    equal((await one.io.in('room').fetchSockets()).map(({ id }) => id), [other.client.id])
    other.io.on('ask', (number, answer) => answer(number + 1))
    equal(await one.io.serverSideEmitWithAck('ask', 1), [2])
  } finally {
    for (const { io, client } of [one, other]) {
      client.close()
      await io.close()
    }
    await Promise.all(connections.splice(0).map((connection) => connection.quit()))
  }
}

if (await isSharded(clusterPort)) {
  const cluster = () => new Cluster([{ host: '127.0.0.1', port: clusterPort }])
  await run('clients of two servers hear each other, with cluster clients', broadcast, cluster, cluster)
}
const ports = await nodePorts(port)
// The adapter counts servers with PUBSUB, which a sharded node answers for itself alone.
const otherPort = await isSharded(port) ? ports[0] : ports.at(-1)
await run('clients of two servers hear each other', broadcast, () => new Redis(ports[0]), () => new Redis(otherPort))
finish()
