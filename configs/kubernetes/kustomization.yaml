# Edit config.yaml, then run `kubectl apply -k configs/kubernetes`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [rbac.yaml, daemonset.yaml]
configMapGenerator:
  - name: kube-vip
    namespace: kube-system
    files: [config.yaml]
