# A DistroML cluster on Google Cloud: deploy/clouds/README.md.

terraform {
  required_version = ">= 1.11"
  required_providers {
    google = { source = "hashicorp/google", version = "~> 7.33" }
  }
}

provider "google" {
  project        = var.project
  region         = var.region
  default_labels = { distroml-cluster = var.name }
}

locals {
  setup_url = "${var.endpoints.storage}/${google_storage_bucket.setup.name}"
  functions = templatefile("${path.module}/functions.sh.tftpl", {
    metadata = var.endpoints.metadata
    bucket   = local.setup_url
  })
}

module "cluster" {
  source            = "../cluster"
  cloud             = "gcp"
  name              = var.name
  wheel             = var.wheel
  network           = var.network
  zones             = var.zones
  voter_torch_build = var.voters.torch_build
  pools             = var.pools
  settings          = var.settings
  # A preempted machine begins to shut down at once, and has 30 s.
  host_settings = { stop_deadline_s = "27" }
  extras        = concat(["gcs"], var.extras)
  api_names     = var.api_names
  metadata      = var.endpoints.metadata
  functions     = { voter = local.functions, host = local.functions }
  environment   = { voter = {}, host = {} }
  fixed         = { project = var.project, region = var.region, voter_disk_gb = var.voters.disk_gb }
  provider_settings = {
    project  = var.project
    zones    = var.zones
    metadata = var.endpoints.metadata
    compute  = var.endpoints.compute
    bucket   = local.setup_url
  }
}
