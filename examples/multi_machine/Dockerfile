# Build it from the root of the repository; compose.yaml does.
FROM python:3.11-slim
RUN apt-get update && apt-get install --yes --no-install-recommends nginx \
    && rm -r /etc/nginx/sites-enabled/default /var/lib/apt/lists/*
COPY . /source
# The image has no other Python packages, so it can use the versions that CI tests.
RUN pip install --no-cache-dir --constraint /source/constraints.txt "/source[torch]" \
    flwr-datasets scikit-learn
ENV FLWR_HOME=/data
WORKDIR /data
