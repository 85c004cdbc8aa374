# Completions of kube-vip; written by a test: BLESS=1 scripts/test completions
_kube_vip() {
    local words='sample check allow start status handover drill cordon uncordon drain reload node recover cleanup up join witness keygen import version'
    case "${COMP_WORDS[*]:1:COMP_CWORD-1} " in
    'sample config '*) words='--help --peers --localPeer --remotePeers --interface --vip --prefer --follow --hooks --unit --redirect --spread --drainTimeout --loadBalancers --addPeersAsBackends --timing --router --kubeconfig --election --kubernetesLease --peerPort --services --singleNode --stateDir --page --secretFile --user --lbName --lbType --lbPort --lbBindToVip --lbVip --lbBackendPort --lbBackends --lbBalance --lbHealthCheck --lbCloseWhenDown --lbSendProxy --lbConnectTimeout --lbIdleTimeout' ;;
    'sample manifest '*) words='--image --config --daemonset --rbac --help --peers --localPeer --remotePeers --interface --vip --prefer --follow --hooks --unit --redirect --spread --drainTimeout --loadBalancers --addPeersAsBackends --timing --router --kubeconfig --election --kubernetesLease --peerPort --services --singleNode --stateDir --page --secretFile --user --lbName --lbType --lbPort --lbBindToVip --lbVip --lbBackendPort --lbBackends --lbBalance --lbHealthCheck --lbCloseWhenDown --lbSendProxy --lbConnectTimeout --lbIdleTimeout' ;;
    'sample '*) words='config manifest' ;;
    'check '*) words='--config --here --router --help' ;;
    'allow '*) words='--help' ;;
    'start '*) words='--config --disableVIP --singleNode --log --help --peers --localPeer --remotePeers --interface --vip --prefer --follow --hooks --unit --redirect --spread --drainTimeout --loadBalancers --addPeersAsBackends --timing --router --kubeconfig --election --kubernetesLease --peerPort --services --singleNode --stateDir --page --secretFile --user --lbName --lbType --lbPort --lbBindToVip --lbVip --lbBackendPort --lbBackends --lbBalance --lbHealthCheck --lbCloseWhenDown --lbSendProxy --lbConnectTimeout --lbIdleTimeout' ;;
    'status '*) words='--config --json --holder --ready --help' ;;
    'handover '*) words='--config --to --help' ;;
    'drill '*) words='--config --port --help' ;;
    'cordon '*) words='--config --force --help' ;;
    'uncordon '*) words='--config --help' ;;
    'drain '*) words='--config --help' ;;
    'reload '*) words='--config --discard --help' ;;
    'node '*) words='--config --help' ;;
    'recover '*) words='--config --help' ;;
    'cleanup '*) words='--config --help' ;;
    'up '*) words='--help --peers --localPeer --remotePeers --interface --vip --prefer --follow --hooks --unit --redirect --spread --drainTimeout --loadBalancers --addPeersAsBackends --timing --router --kubeconfig --election --kubernetesLease --peerPort --services --singleNode --stateDir --page --secretFile --user --lbName --lbType --lbPort --lbBindToVip --lbVip --lbBackendPort --lbBackends --lbBalance --lbHealthCheck --lbCloseWhenDown --lbSendProxy --lbConnectTimeout --lbIdleTimeout' ;;
    'join '*) words='--help' ;;
    'witness '*) words='--help' ;;
    'keygen '*) words='--help' ;;
    'import '*) words='--help' ;;
    'version '*) words='--help' ;;
    esac
    mapfile -t COMPREPLY < <(compgen -W "$words" -- "${COMP_WORDS[COMP_CWORD]}")
}
complete -o default -F _kube_vip kube-vip
