# shellcheck shell=bash
# The files that are installed with the program. Sourced after common.sh.

# Archives and packages of one commit always have the same bytes, because all files get the time of the commit.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || stat -c %Y Cargo.lock)}
export SOURCE_DATE_EPOCH

# pack DIR: writes its files as a tar archive to standard output.
pack() {
    find "$1" -type f -printf '%P\n' | sort |
        tar -C "$1" --files-from - --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX --mtime="@$SOURCE_DATE_EPOCH" -cf -
}

manual() { sed "s/@VERSION@/$(cargo_value version)/; s/@DATE@/$(date -u -d "@$SOURCE_DATE_EPOCH" +%F)/" scripts/packaging/kube-vip.8; }

# html_section TITLE FILE…: prints text files as HTML.
html_section() {
    echo "<h1>$1</h1><pre>"
    sed 's/&/\&amp;/g; s/</\&lt;/g' "${@:2}"
    echo '</pre>'
}

# notices FILE: writes the licence notices of all that is linked into the programs, as HTML.
notices() {
    local rust crates musl=/usr/share/doc/musl/copyright settings=scripts/packaging/about.toml template=scripts/packaging/notices.hbs
    need_rust
    need "$musl=musl" # Rust has the library, but not its notice
    rust=$(rustc --print sysroot)/share/doc/rust

    # The search takes minutes, so its result is kept.
    crates=target/notices-$(cat Cargo.lock Cargo.toml "$settings" "$template" | sha256sum | cut -c-16).html
    if [[ ! -s $crates ]]; then
        need_tool cargo-about 0.9.3 --features cli
        cargo fetch --locked --quiet
        mkdir -p target
        cargo about generate --frozen --fail --workspace --all-features --config "$settings" --output-file "$crates" "$template"
    fi
    ! grep -qF '&lt;copyright holders&gt;' "$crates" || die "$crates lacks the copyright notice of a crate" "name its file in $settings"

    {
        cat "$crates"
        html_section musl "$musl"
        html_section "LLVM's libunwind" "$rust"/licenses/{Apache-2.0,LLVM-exception}.txt
        sed '1,/<body>/d' "$rust/COPYRIGHT-library.html"
    } >"$1"
}

# archive PROGRAM NOTICES FILE: writes the archive that scripts/packaging/install.sh unpacks into the root directory.
archive() {
    local root prefix
    root=$(mktemp -d) prefix=$root/usr/local
    install -D "$1" "$prefix/bin/kube-vip"
    [[ ! -e $1-import ]] || install "$1-import" "$prefix/bin/kube-vip-import"
    install -Dm644 scripts/packaging/completions/kube-vip.bash "$prefix/share/bash-completion/completions/kube-vip"
    install -Dm644 scripts/packaging/completions/_kube-vip -t "$prefix/share/zsh/site-functions"
    install -Dm644 scripts/packaging/completions/kube-vip.fish -t "$prefix/share/fish/vendor_completions.d"
    install -Dm644 LICENSE "$2" -t "$prefix/share/doc/kube-vip"
    install -Dm644 <(manual) "$prefix/share/man/man8/kube-vip.8"
    pack "$root" | gzip -9n >"$3"
    rm -r "$root"
}
