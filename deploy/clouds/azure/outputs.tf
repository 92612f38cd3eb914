output "urls" {
  description = "The API, for 'distroml login'."
  value       = module.cluster.urls
}

output "ca_certificate" {
  description = "For 'distroml login --ca-file'."
  value       = module.cluster.ca_certificate
}

output "admin_token" {
  description = "The first admin token."
  value       = module.cluster.admin_token
  sensitive   = true
}

output "store" {
  description = "For checkpointing.store, and a project's stores."
  value       = "az://${azurerm_storage_container.checkpoints.name}?account=${azurerm_storage_account.checkpoints.name}"
}

output "network_id" {
  description = "For peering with the network of your clients."
  value       = azurerm_virtual_network.own.id
}
