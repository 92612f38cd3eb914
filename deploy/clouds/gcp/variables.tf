variable "project" {
  description = "The id of a project in which the APIs compute, iam, cloudresourcemanager and storage are enabled."
  type        = string
}

variable "region" {
  description = "Such as europe-west4."
  type        = string
}

variable "zones" {
  description = "Three zones of the region, one for each voter."
  type        = list(string)
}

variable "pools" {
  description = "The kinds of hosts that the cluster may start, by the names that 'distroml pool set' uses. Only N1 machines need gpus."
  type = map(object({
    machine     = string
    zone        = string
    spot        = optional(bool, true)
    disk_gb     = optional(number, 300)
    disk_type   = optional(string, "pd-balanced")
    torch_build = optional(string, "")
    image       = optional(string, "projects/ubuntu-os-accelerator-images/global/images/family/ubuntu-accelerator-2404-amd64-with-nvidia-580")
    gpus        = optional(object({ type = string, count = number }))
  }))
}

variable "voters" {
  description = "The machines of the voters."
  type = object({
    machine     = optional(string, "n2-standard-2")
    disk_gb     = optional(number, 200)
    torch_build = optional(string, "cpu")
    image       = optional(string, "projects/ubuntu-os-cloud/global/images/family/ubuntu-2404-lts-amd64")
  })
  default = {}
}

variable "name" {
  description = "The cluster's id, and the beginning of the names of its resources."
  type        = string
  default     = "distroml"
}

variable "wheel" {
  description = "The path of a wheel that was built from this checkout."
  type        = string
}

variable "network" {
  description = "The addresses of the new private network."
  type        = string
  default     = "10.40.0.0/16"
}

variable "client_networks" {
  description = "Further networks that may reach the API, such as a VPN's."
  type        = list(string)
  default     = []
}

variable "api_names" {
  description = "Host names for the API's certificate, besides localhost and the voters' addresses."
  type        = list(string)
  default     = []
}

variable "settings" {
  description = "Further settings of all nodes, as in node.toml."
  type        = map(string)
  default     = {}
}

variable "extras" {
  description = "Extras of DistroML to install, besides the one for the bucket."
  type        = list(string)
  default     = ["data"]
}

variable "endpoints" {
  description = "Where start-up scripts and the provider find Google's services, if not at their usual addresses."
  type = object({
    metadata = optional(string, "http://metadata.google.internal")
    compute  = optional(string, "https://compute.googleapis.com")
    storage  = optional(string, "https://storage.googleapis.com")
  })
  default = {}
}
