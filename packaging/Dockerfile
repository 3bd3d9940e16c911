# `make package` copies this file next to root.tar, which contains a static gyre binary and no shell.
#   docker build -t gyre target/package/container
FROM scratch
ADD root.tar /
USER 65532:65532
ENV PATH=/usr/bin GYRE_DIR=/data
VOLUME /data
EXPOSE 6379 7379 16379
# Checks that the node responds, and that the cluster is available. If it requires a password, set REDISCLI_AUTH.
HEALTHCHECK --start-period=60s CMD ["gyre", "status"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["gyre"]
CMD ["server"]
