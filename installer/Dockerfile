# An image with nothing but Ringfort, its licence notices and a list of certificate authorities; see build-image.
FROM scratch
COPY ringfort /ringfort
COPY notices.txt /usr/share/doc/ringfort/notices.txt
COPY etc /etc
# A new volume gets its owner from these.
COPY --chown=10001:10001 data /data
COPY --chown=10001:10001 data /join
USER 10001:10001
ENV RINGFORT_DATA=/data RINGFORT_LISTEN=https://0.0.0.0:7480
VOLUME /data
EXPOSE 7480 7400
ENTRYPOINT ["/ringfort"]
CMD ["run"]
