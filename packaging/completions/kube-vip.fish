# Completions of kube-vip; written by a test: BLESS=1 scripts/test completions
function __kube_vip
    set -l before (commandline -opc)
    set -l words sample check allow start status handover drill cordon uncordon drain reload node recover cleanup up join witness keygen import version
    switch "$before[2..-1] "
        case 'sample config *'
            set words --help --peers --localPeer --remotePeers --interface --vip --prefer --follow --hooks --unit --redirect --spread --drainTimeout --loadBalancers --addPeersAsBackends --timing --router --kubeconfig --election --kubernetesLease --peerPort --services --singleNode --stateDir --page --secretFile --user --lbName --lbType --lbPort --lbBindToVip --lbVip --lbBackendPort --lbBackends --lbBalance --lbHealthCheck --lbCloseWhenDown --lbSendProxy --lbConnectTimeout --lbIdleTimeout
        case 'sample manifest *'
            set words --image --config --daemonset --rbac --help --peers --localPeer --remotePeers --interface --vip --prefer --follow --hooks --unit --redirect --spread --drainTimeout --loadBalancers --addPeersAsBackends --timing --router --kubeconfig --election --kubernetesLease --peerPort --services --singleNode --stateDir --page --secretFile --user --lbName --lbType --lbPort --lbBindToVip --lbVip --lbBackendPort --lbBackends --lbBalance --lbHealthCheck --lbCloseWhenDown --lbSendProxy --lbConnectTimeout --lbIdleTimeout
        case 'sample *'
            set words config manifest
        case 'check *'
            set words --config --here --router --help
        case 'allow *'
            set words --help
        case 'start *'
            set words --config --disableVIP --singleNode --log --help --peers --localPeer --remotePeers --interface --vip --prefer --follow --hooks --unit --redirect --spread --drainTimeout --loadBalancers --addPeersAsBackends --timing --router --kubeconfig --election --kubernetesLease --peerPort --services --singleNode --stateDir --page --secretFile --user --lbName --lbType --lbPort --lbBindToVip --lbVip --lbBackendPort --lbBackends --lbBalance --lbHealthCheck --lbCloseWhenDown --lbSendProxy --lbConnectTimeout --lbIdleTimeout
        case 'status *'
            set words --config --json --holder --ready --help
        case 'handover *'
            set words --config --to --help
        case 'drill *'
            set words --config --port --help
        case 'cordon *'
            set words --config --force --help
        case 'uncordon *'
            set words --config --help
        case 'drain *'
            set words --config --help
        case 'reload *'
            set words --config --discard --help
        case 'node *'
            set words --config --help
        case 'recover *'
            set words --config --help
        case 'cleanup *'
            set words --config --help
        case 'up *'
            set words --help --peers --localPeer --remotePeers --interface --vip --prefer --follow --hooks --unit --redirect --spread --drainTimeout --loadBalancers --addPeersAsBackends --timing --router --kubeconfig --election --kubernetesLease --peerPort --services --singleNode --stateDir --page --secretFile --user --lbName --lbType --lbPort --lbBindToVip --lbVip --lbBackendPort --lbBackends --lbBalance --lbHealthCheck --lbCloseWhenDown --lbSendProxy --lbConnectTimeout --lbIdleTimeout
        case 'join *'
            set words --help
        case 'witness *'
            set words --help
        case 'keygen *'
            set words --help
        case 'import *'
            set words --help
        case 'version *'
            set words --help
    end
    printf '%s\n' $words
end
complete -c kube-vip -a '(__kube_vip)'
