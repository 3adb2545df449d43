# The image contains only the static binaries: dfs, dfs-node, dfs-mount and dfs-csi. Build them
# first, and push the image to a registry that your machines can reach:
#   examples/deploy/package/build && docker build -t dfs:0.8.0 -f examples/deploy/Dockerfile .
#   docker tag dfs:0.8.0 REGISTRY/dfs:0.8.0 && docker push REGISTRY/dfs:0.8.0
FROM scratch
COPY target/package/tree/usr/bin/ target/package/csi/ /usr/bin/
ENV PATH=/usr/bin
EXPOSE 7400
ENTRYPOINT ["/usr/bin/dfs-node"]
# This node has no secret, so it is reachable only inside the container, even if the port is
# published. To serve other machines, pass --listen, --advertise and --secret-file.
# See src/doc/operations/deployment.md.
CMD ["--listen", "127.0.0.1:7400"]
