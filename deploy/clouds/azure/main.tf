# A DistroML cluster on Azure: deploy/clouds/README.md.

terraform {
  required_version = ">= 1.11"
  required_providers {
    azurerm = { source = "hashicorp/azurerm", version = "~> 4.74" }
  }
}

provider "azurerm" {
  subscription_id     = var.subscription
  storage_use_azuread = true # the accounts have no keys
  features {
    storage {
      data_plane_available = false
    }
  }
}

# Voters may change only the group of the hosts, and that of the checkpoints outlives the cluster.
resource "azurerm_resource_group" "own" {
  for_each = toset(["cluster", "hosts"])
  name     = "${var.name}-${each.key}"
  location = var.region
  tags     = { distroml-cluster = var.name }
}

locals {
  group     = azurerm_resource_group.own["cluster"].name
  setup_url = trimsuffix(coalesce(var.endpoints.setup, azurerm_storage_account.setup.primary_blob_endpoint), "/")
  # A policy may add identities to a machine, so each request names ours.
  client_ids = { for role, identity in azurerm_user_assigned_identity.node : role => identity.client_id }
}

module "cluster" {
  source            = "../cluster"
  cloud             = "azure"
  name              = var.name
  wheel             = var.wheel
  network           = var.network
  zones             = var.zones
  zone_prefix       = "${var.region}-"
  voter_torch_build = var.voters.torch_build
  pools             = var.pools
  settings          = var.settings
  extras            = concat(["azure"], var.extras)
  api_names         = var.api_names
  metadata          = var.endpoints.metadata
  functions = {
    for role, id in local.client_ids : role => templatefile("${path.module}/functions.sh.tftpl", {
      metadata  = var.endpoints.metadata
      account   = local.setup_url
      client_id = id
    })
  }
  environment = {
    voter = { AZURE_CLIENT_ID = local.client_ids.voter }
    # InfiniBand connects only the machines of one scale set or availability set, and hosts are in none. NCCL
    # would choose their adapters all the same. Unlike NCCL_IB_DISABLE, this also rules out network plugins.
    host = { AZURE_CLIENT_ID = local.client_ids.host, NCCL_NET = "Socket" }
  }
  fixed = { subscription = var.subscription, region = var.region }
  provider_settings = {
    metadata   = var.endpoints.metadata
    management = var.endpoints.management
    group      = azurerm_resource_group.own["hosts"].id
    client_id  = local.client_ids.voter
    bucket     = local.setup_url
  }
}
