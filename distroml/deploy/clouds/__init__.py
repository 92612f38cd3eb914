"""The autoscaling provider for AWS, GCP and Azure clusters created with ``deploy/clouds``."""
