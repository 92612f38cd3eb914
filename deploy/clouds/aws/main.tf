# A DistroML cluster on AWS: deploy/clouds/README.md.

terraform {
  required_version = ">= 1.11"
  required_providers {
    aws = { source = "hashicorp/aws", version = "~> 6.46" }
  }
}

provider "aws" {
  region = var.region
  default_tags {
    tags = { distroml-cluster = var.name }
  }
}

data "aws_partition" "own" {}

locals {
  functions = templatefile("${path.module}/functions.sh.tftpl", {
    metadata = var.endpoints.metadata
    region   = var.region
    bucket   = "${coalesce(var.endpoints.s3, "https://s3.${var.region}.${data.aws_partition.own.dns_suffix}")}/${aws_s3_bucket.setup.bucket}"
  })
  environment = merge(
    { AWS_REGION = var.region },
    var.endpoints.s3 == "" ? {} : { AWS_ENDPOINT_URL_S3 = var.endpoints.s3 },
  )
}

module "cluster" {
  source            = "../cluster"
  cloud             = "aws"
  name              = var.name
  wheel             = var.wheel
  network           = var.network
  zones             = var.zones
  voter_subnets     = [0, 1, 2]
  voter_torch_build = var.voters.torch_build
  pools             = var.pools
  settings          = var.settings
  extras            = concat(["s3"], var.extras)
  api_names         = var.api_names
  metadata          = var.endpoints.metadata
  functions         = { voter = local.functions, host = local.functions }
  environment       = { voter = local.environment, host = local.environment }
  fixed             = { region = var.region }
  provider_settings = {
    region       = var.region
    bucket       = aws_s3_bucket.setup.bucket
    ec2_endpoint = var.endpoints.ec2
    s3_endpoint  = var.endpoints.s3
  }
}
