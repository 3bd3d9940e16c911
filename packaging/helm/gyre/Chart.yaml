apiVersion: v2
name: gyre
description: A leaderless, persistent key-value cluster that speaks the Redis protocol
type: application
version: 0.1.0
# The preStop hook `sleep` needs 1.30.
kubeVersion: ">=1.30.0-0"
