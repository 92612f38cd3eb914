output "suffix" {
  description = "Makes the names of buckets unique."
  value       = random_id.buckets.hex
}

output "voters" {
  description = "Zone and address, by name."
  value       = local.voters
}

output "voter_scripts" {
  description = "The start-up script of each voter."
  value = {
    for name, voter in local.voters : name => templatefile("${path.module}/start.sh.tftpl", {
      variables = { DISTROML_NAME = name, DISTROML_LABELS = "zone=${var.zone_prefix}${voter.zone}" }
      functions = var.functions.voter
      setup     = "voters/setup.json"
    })
  }
  depends_on = [terraform_data.founding]
}

output "pools" {
  description = "The label zone and the start-up script of each pool. The provider adds a host's variables."
  value = {
    for name, pool in var.pools : name => {
      zone_label = "${var.zone_prefix}${pool.zone}"
      script = templatefile("${path.module}/start.sh.tftpl", {
        variables = {}
        functions = var.functions.host
        setup     = "hosts/pools/${name}.json"
      })
    }
  }
}

output "files" {
  description = "Paths of the files for the setup bucket, by key."
  value       = { for name, file in local.release : "hosts/release/${name}" => file }
}

output "texts" {
  description = "Contents for the setup bucket, by key. Hosts may read only hosts/."
  value = merge(
    {
      "hosts/release.sha256" = join("", [for name, file in local.release : "${filesha256(file)}  ${name}\n"])
      "hosts/cluster.key"    = random_bytes.cluster_key.hex
      "voters/admin-token"   = local.admin_token
      "voters/api.crt"       = tls_locally_signed_cert.api.cert_pem
      "voters/api.key"       = tls_private_key.api.private_key_pem
      "voters/cloud.json"    = jsonencode(merge(var.provider_settings, { cloud = var.cloud, cluster_id = var.name }))
      "voters/setup.json"    = jsonencode(local.voter_setup)
    },
    { for name, setup in local.host_setups : "hosts/pools/${name}.json" => jsonencode(setup) },
  )
}

output "urls" {
  description = "The voters' API."
  value       = join(",", [for voter in local.voters : "https://${voter.address}:8101"])
}

output "ca_certificate" {
  description = "Verifies the API."
  value       = tls_self_signed_cert.ca.cert_pem
}

output "admin_token" {
  description = "The first admin token."
  value       = local.admin_token
  sensitive   = true
}
