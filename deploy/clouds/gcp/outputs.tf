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
  value       = "gs://${google_storage_bucket.checkpoints.name}"
}

output "tunnel" {
  description = "A command that brings the API to https://localhost:8101."
  value       = "gcloud compute start-iap-tunnel ${keys(module.cluster.voters)[0]} 8101 --local-host-port=localhost:8101 --project=${var.project} --zone=${var.zones[0]}"
}
