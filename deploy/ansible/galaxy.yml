---
namespace: blockd
name: cluster
version: 0.4.0
readme: README.md
authors:
  - The blockd authors
description: Deploy, grow, shrink and upgrade a blockd storage cluster
license:
  - Apache-2.0
tags:
  - storage
  - linux
dependencies: {}
repository: ""
