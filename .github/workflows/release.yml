# A tag v1.2.3 makes the files of that release, by the command that works everywhere, and a draft that a person looks at and publishes.
name: release
on:
  push: {tags: ["v*"]}
permissions: {contents: write, packages: write}

jobs:
  release:
    runs-on: ubuntu-24.04
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get update && sudo apt-get install --yes buildah clang musl skopeo
      - name: Files
        run: |
          url=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME
          scripts/release --out target/files --url "$url" --image "ghcr.io/${GITHUB_REPOSITORY,,}" "$GITHUB_REF_NAME"
      - name: Image
        run: |
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          skopeo copy --all oci-archive:target/files/kube-vip-image.tar "docker://ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
      - name: Draft
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "$GITHUB_REF_NAME" --notes-file target/files/notes.md target/files/*
