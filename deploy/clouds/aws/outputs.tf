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
  value       = "s3://${aws_s3_bucket.checkpoints.bucket}?region=${var.region}"
}

output "tunnel" {
  description = "A command that brings the API to https://localhost:8101."
  value       = "aws ssm start-session --region ${var.region} --target ${values(aws_instance.voter)[0].id} --document-name AWS-StartPortForwardingSession --parameters portNumber=8101,localPortNumber=8101"
}
