apiVersion: v2
name: regent
description: A replicated control plane that runs sessions as pods, without a database
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.34.0-0"
keywords: [raft, sessions, leader-election]
