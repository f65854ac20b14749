# The image of `make image`, for those who have a container engine: podman build -t IMAGE . (Docker needs -f Containerfile)
FROM docker.io/library/rust:1.90-bookworm AS build
WORKDIR /src
# With .git: the snapshotter tells a new nydusd from the running one by its commit.
COPY . .
RUN make portable && systemd/package/image-root.sh "target/$(uname -m)-unknown-linux-gnu/release" /image

FROM scratch
COPY --from=build /image /
ENV PATH=/opt/shoal/bin
CMD ["nydus-p2p"]
