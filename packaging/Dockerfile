# `make package` puts this file beside root.tar: a static gyre, no shell.
#   docker build -t gyre target/package/container
FROM scratch
ADD root.tar /
USER 65532:65532
ENV PATH=/usr/bin GYRE_DIR=/data
VOLUME /data
EXPOSE 6379 7379 16379
# Whether the node answers. With a password it needs REDISCLI_AUTH.
HEALTHCHECK --start-period=60s CMD ["gyre", "status"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["gyre"]
CMD ["server"]
