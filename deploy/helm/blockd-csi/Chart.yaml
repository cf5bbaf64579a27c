apiVersion: v2
name: blockd-csi
description: The CSI driver for blockd, replicated block storage for small Linux clusters
type: application
version: 0.4.0
appVersion: 0.4.0
# The out-of-service taint, which releases the volumes of a dead node, is stable from 1.28.
kubeVersion: ">=1.28.0-0"
keywords: [storage, block-storage, csi]
