"""The image and the compose file, built and run with Podman and without a container registry."""
