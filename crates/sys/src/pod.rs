//! What differs if this process runs in a Kubernetes Pod.

/// Returns true if this process runs in a Kubernetes Pod.
pub fn is_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// Rewrites the commands in a message if this process runs in a Pod, which has no sudo or systemd.
pub fn adapt_advice(text: &str) -> String {
    const IN_A_POD: [(&str, &str); 5] = [
        ("`sudo journalctl -eu kube-vip`", "`kubectl logs`"),
        ("as a service: `sudo kube-vip install`", "`kubectl delete pod`"),
        (", or replace it with `sudo kube-vip install -c FILE`", ""),
        ("`sudo kube-vip ", "`kubectl -n NAMESPACE exec POD -- /kube-vip "),
        ("`sudo ", "`"),
    ];

    let mut text = text.to_owned();
    if is_pod() {
        for (on_a_host, in_a_pod) in IN_A_POD {
            text = text.replace(on_a_host, in_a_pod);
        }
    }
    text
}
