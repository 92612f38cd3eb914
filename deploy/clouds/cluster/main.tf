# What is the same in every cloud: the voters' addresses, and the files from which a machine sets itself up.

terraform {
  required_version = ">= 1.11"
  required_providers {
    random = { source = "hashicorp/random", version = "~> 3.9" }
    tls    = { source = "hashicorp/tls", version = "~> 4.3" }
  }
}

locals {
  voters = {
    for index, zone in var.zones : "${var.name}-voter-${index + 1}" => {
      zone    = zone
      address = cidrhost(cidrsubnet(var.network, 3, var.voter_subnets[index]), 11 + index)
    }
  }

  checkout = "${path.module}/../../.."
  release = merge(
    { (basename(var.wheel)) = var.wheel },
    {
      for file in setunion(
        ["constraints.txt", "distroml/deploy/torch_build.py"],
        fileset(local.checkout, "deploy/systemd/*.{sh,py,service,conf}"),
        fileset(local.checkout, "deploy/clouds/host/*.{sh,py,service}"),
      ) : file => "${local.checkout}/${file}"
    },
  )

  shared_settings = {
    cluster_id       = var.name
    cluster_key_file = "/etc/distroml/cluster.key"
    data_dir         = "/var/lib/distroml/node"
    listen           = "0.0.0.0:7101"
  }
  voter_settings = merge({ allowed_hosts = join(",", var.api_names) }, var.settings, local.shared_settings, {
    peers            = join(",", [for name, voter in local.voters : "${name}=${voter.address}:7101"])
    slots            = "0" # so no job gets the role that starts hosts
    http             = "0.0.0.0:8101"
    https_cert       = "/etc/distroml/api.crt"
    https_key        = "/etc/distroml/api.key"
    admin_token_file = "/etc/distroml/admin-token"
    # Through env, because install.sh looks for the program before it makes the link 'current'.
    provider_command = "env /opt/distroml/current/bin/python -P -m distroml.deploy.clouds --config /etc/distroml/cloud.json"
  })
  host_settings = merge(var.host_settings, var.settings, local.shared_settings, {
    http        = "127.0.0.1:8101" # its address is in no certificate
    auth        = "true"
    notice_file = "/run/distroml-notices/notice"
  })

  options = { cloud = var.cloud, metadata = var.metadata, extras = join(",", var.extras) }
  voter_setup = merge(local.options, {
    settings    = local.voter_settings
    environment = var.environment.voter
    torch_build = var.voter_torch_build
    files       = ["hosts/cluster.key", "voters/admin-token", "voters/api.crt", "voters/api.key", "voters/cloud.json"]
  })
  host_setups = {
    for name, pool in var.pools : name => merge(local.options, {
      settings    = local.host_settings
      environment = var.environment.host
      torch_build = pool.torch_build
      files       = ["hosts/cluster.key"]
    })
  }

  fixed = merge(var.fixed, { name = var.name, network = var.network, zones = join(",", var.zones) })
}

resource "terraform_data" "founding" {
  input = local.fixed
  lifecycle {
    ignore_changes = [input]
    postcondition {
      condition     = self.input == local.fixed
      error_message = "This change would replace all voters at once, and lose the cluster's log. Go back to ${jsonencode(self.input)}, or make a second cluster."
    }
  }
}

resource "random_id" "buckets" {
  byte_length = 4
}
