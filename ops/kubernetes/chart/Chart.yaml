apiVersion: v2
name: cairn
description: Shared volumes on the distributed file system Cairn
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.29.0-0"
