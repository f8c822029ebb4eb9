apiVersion: v2
name: annulus
description: A Dynamo-style, durable key-value store that speaks the Redis protocol
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.25.0-0"
keywords: [database, redis, key-value]
