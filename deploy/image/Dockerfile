# A node of DistroML (deploy/image/README.md). From the root of the repository:
#   docker build -f deploy/image/Dockerfile -t distroml .
#   docker build -f deploy/image/Dockerfile -t distroml:cuda --build-arg TORCH_BUILD=cu130 .
ARG BASE_IMAGE=python:3.14-slim
ARG TORCH_BUILD=cpu

FROM ${BASE_IMAGE} AS base
RUN apt-get update \
    && apt-get install --yes --no-install-recommends tini \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 distroml \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/distroml distroml \
    && install -d -o distroml -g distroml /var/lib/distroml \
    && python -m venv /opt/distroml
ENV PATH=/opt/distroml/bin:$PATH

# What the layers below are made from. Each is built again only if the file that it copies from here has changed.
FROM base AS inputs
ARG EXTRAS=data,digits,kubernetes,oidc,postgres,s3,tls,tracing
COPY . /src
RUN cd /src \
    && pip wheel --no-cache-dir --no-deps --wheel-dir /out . \
    && grep '^torch==' constraints.txt | tr -d '\r' > /out/torch.txt \
    && python deploy/image/requirements.py "$EXTRAS" > /out/requirements.txt

# What torch's builds for GPUs need of the system. Without libibverbs and its providers, NCCL silently uses TCP. Triton builds a
# C extension at its first kernel, and torch uses Triton even without torch.compile. The image 'python' has its own headers.
FROM base AS system
ARG TORCH_BUILD
RUN if [ "$TORCH_BUILD" != cpu ]; then \
      headers=$(python -c 'import os, sysconfig as s; print("" if os.path.exists(s.get_path("include") + "/Python.h") else f"libpython{s.get_python_version()}-dev")') \
      && apt-get update \
      && apt-get install --yes --no-install-recommends gcc libc6-dev libibverbs1 ibverbs-providers $headers \
      && rm -rf /var/lib/apt/lists/*; \
    fi

FROM system
ARG TORCH_BUILD
ARG TORCH_INDEX=https://download.pytorch.org/whl/{build}
# What torch needs comes with the next layer, so that this one outlasts changes of other pins.
COPY --from=inputs /out/torch.txt /src/distroml/deploy/torch_build.py /opt/inputs/
RUN PIP_NO_CACHE_DIR=1 python -I /opt/inputs/torch_build.py --index="$TORCH_INDEX" --no-deps "$TORCH_BUILD" /opt/inputs/torch.txt
COPY --from=inputs /src/constraints.txt /out/requirements.txt /opt/inputs/
RUN PIP_NO_CACHE_DIR=1 python -I /opt/inputs/torch_build.py --index="$TORCH_INDEX" "$TORCH_BUILD" /opt/inputs/constraints.txt \
    && pip install --no-cache-dir -c /opt/inputs/constraints.txt -r /opt/inputs/requirements.txt
COPY --from=inputs /out/*.whl /src/deploy/image/healthcheck.py /opt/inputs/
RUN pip install --no-cache-dir --no-index /opt/inputs/*.whl \
    && install /opt/inputs/healthcheck.py /opt/distroml/bin/distroml-healthcheck

# GKE mounts the driver and nvidia-smi here, and leaves it to the image to look. An empty entry would mean the working directory.
ENV PATH=$PATH:/usr/local/nvidia/bin LD_LIBRARY_PATH=/usr/local/nvidia/lib64${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
ENV HOME=/var/lib/distroml DISTROML_DATA_DIR=/var/lib/distroml/node
# By number, so that Kubernetes can tell that it is not root.
USER 10001:10001
WORKDIR /var/lib/distroml
VOLUME /var/lib/distroml
EXPOSE 7101 8101
HEALTHCHECK --interval=30s --timeout=20s --start-period=60s CMD ["python", "/opt/distroml/bin/distroml-healthcheck"]
# tini hands SIGTERM to the node alone, which moves or saves its ranks before it ends them. That may take 42 s, and an image
# cannot ask for them: run it with --stop-timeout 60.
STOPSIGNAL SIGTERM
ENTRYPOINT ["tini", "--", "distroml-node"]
