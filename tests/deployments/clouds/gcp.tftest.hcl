mock_provider "google" {
  mock_resource "google_project_iam_custom_role" {
    defaults = { name = "projects/research/roles/own" }
  }
  mock_resource "google_compute_instance_template" {
    defaults = { id = "projects/research/global/instanceTemplates/lab-a100-1" }
  }
}

override_resource {
  target = google_service_account.node["voter"]
  values = {
    email  = "lab-voter@research.iam.gserviceaccount.com"
    member = "serviceAccount:lab-voter@research.iam.gserviceaccount.com"
  }
}

override_resource {
  target = google_service_account.node["host"]
  values = {
    name   = "projects/research/serviceAccounts/lab-host@research.iam.gserviceaccount.com"
    email  = "lab-host@research.iam.gserviceaccount.com"
    member = "serviceAccount:lab-host@research.iam.gserviceaccount.com"
  }
}

run "apply" {}
