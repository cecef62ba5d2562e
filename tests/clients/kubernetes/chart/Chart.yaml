apiVersion: v2
name: shop
description: Has each kind of workload that popular charts wait for
version: 0.1.0
