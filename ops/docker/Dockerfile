# Build from the repository's root: docker build -f ops/docker/Dockerfile -t nokv .
# Without arguments, a node listens inside its container only. For one node that programs on this machine can use:
#   docker run -p 127.0.0.1:6658:6658 -v nokv:/var/lib/nokv nokv start --data-dir /var/lib/nokv/data \
#       --listen 0.0.0.0:6658 --advertise 127.0.0.1:6658 --insecure-bind
FROM python:3.15-slim AS build
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev
WORKDIR /src
# Dockerfile.dockerignore lists the files.
COPY . .
# --build-arg WHEEL=dist/compiled/FILE.whl saves the compilation. pip refuses a wheel for another Python or platform.
ARG WHEEL
RUN python -m venv /opt/nokv && /opt/nokv/bin/pip install --no-cache-dir "${WHEEL:-.}[redis,s3]"
# build.py checks the compiled modules by importing them, so it needs the dependencies that are installed above.
RUN if [ -z "$WHEEL" ]; then \
        /opt/nokv/bin/python ops/wheel/build.py /src/wheel && \
        /opt/nokv/bin/pip install --no-cache-dir --no-deps --force-reinstall /src/wheel/*.whl; \
    fi

FROM python:3.15-slim
RUN useradd --system --uid 6658 --home-dir /var/lib/nokv --create-home nokv
COPY --from=build /opt/nokv /opt/nokv
COPY ops/serve_from_config /usr/local/bin/serve_from_config
ENV PATH=/opt/nokv/bin:$PATH
USER nokv
WORKDIR /var/lib/nokv
VOLUME /var/lib/nokv
EXPOSE 6658 6659 6660
# Exec form: a shell would not pass on SIGTERM, and the node would be killed instead of drained.
ENTRYPOINT ["nokv-node"]
CMD ["start", "--data-dir", "/var/lib/nokv/data", "--log-format", "json"]
STOPSIGNAL SIGTERM
# Some platforms restart an unhealthy container, which does not bring back a quorum: so not /readyz. Before the page is
# served, a node may move regions between its workers, which takes long if there are many.
HEALTHCHECK --interval=5s --timeout=3s --start-period=1h --retries=3 \
    CMD ["python", "-c", \
    "import urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:6660/livez', timeout=2)"]
