# Libraries for static programs. Sourced by bash, after common.sh.

# has_std TARGET: succeeds if Rust's standard library for the target is installed.
has_std() { compgen -G "$(rustc --print target-libdir --target "$1")/libstd-*.rlib" >/dev/null; }

# cargo_name TARGET KEY: prints the name of cargo's environment variable for a setting of the target.
cargo_name() { printf 'CARGO_TARGET_%s_%s' "$(tr 'a-z-' 'A-Z_' <<<"$1")" "$2"; }

# unpack_musl ARCH INTO: copies the files that a static program is linked with (start files, libc, unwinder) from
# Debian's packages for ARCH (arm64, armhf, amd64). apt uses its own directories, so this needs no root and changes
# no packages or lists of this machine. Writes messages to standard error. If it fails, INTO doesn't change.
unpack_musl() {
    local arch=$1 into=$2 work options
    have apt-get && have dpkg-deb || { echo 'this needs apt-get and dpkg-deb' >&2; return 1; }
    mkdir -p "${into%/*}"
    work=$(mktemp -d "$into.XXXXXX")
    mkdir -p "$work"/{state/lists/partial,cache/archives/partial,root,lib}
    : >"$work/status"
    options=(-qq -o APT::Architecture="$arch" -o APT::Architectures="$arch" -o "Dir::State=$work/state" -o "Dir::State::status=$work/status"
        -o "Dir::Cache=$work/cache" -o APT::Sandbox::User="$(id -un)")
    if (
        cd "$work" || exit
        apt-get "${options[@]}" update || true # one missing list may not matter; the next line checks
        libgcc=$(apt-cache "${options[@]}" search --names-only '^libgcc-[0-9]+-dev$' | cut -d' ' -f1 | sort -V | tail -n1)
        [[ $libgcc ]] || { echo "no libgcc-N-dev for $arch in the package lists"; exit 1; }
        apt-get "${options[@]}" download musl-dev "$libgcc" || exit
        for package in ./*.deb; do dpkg-deb -x "$package" root || exit; done
        find root -path '*musl*' \( -name '*crt*.o' -o -name 'lib*.a' \) -exec cp {} lib/ \;
        find root -path '*/gcc/*' \( -name 'crtbegin*.o' -o -name 'crtend*.o' \) -exec cp {} lib/ \;
        find root -name libgcc_eh.a -exec cp {} lib/libunwind.a \;
        for file in crt1.o libc.a crtbegin.o libunwind.a; do
            [[ -e lib/$file ]] || { echo "the packages of musl and libgcc for $arch lack $file"; exit 1; }
        done
    ) >&2; then
        rm -rf "$into"
        mv "$work/lib" "$into"
        rm -rf "$work"
    else
        rm -rf "$work"
        return 1
    fi
}
