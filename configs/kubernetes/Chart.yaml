# helm install kube-vip configs/kubernetes --namespace kube-system --set config.services=192.168.0.200-192.168.0.250
apiVersion: v2
name: kube-vip
description: Addresses for the control plane and for Services of type LoadBalancer
version: 0.1.0
appVersion: 0.1.0
