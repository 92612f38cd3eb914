variable "subscription" {
  description = "The id of the subscription."
  type        = string
}

variable "region" {
  description = "One with availability zones, such as westeurope."
  type        = string
  validation {
    condition     = can(regex("^[a-z0-9]+$", var.region))
    error_message = "region must be the short name, such as westeurope."
  }
}

variable "zones" {
  description = "Three availability zones of the region, one for each voter."
  type        = list(string)
  default     = ["1", "2", "3"]
}

variable "ssh_public_key" {
  description = "The public key of the user azureuser. Azure starts no machine without one."
  type        = string
}

variable "pools" {
  description = "The kinds of hosts that the cluster may start, by the names that 'distroml pool set' uses."
  type = map(object({
    machine     = string
    zone        = string
    spot        = optional(bool, true)
    disk_gb     = optional(number, 300)
    torch_build = optional(string, "")
    image = optional(object({ publisher = string, offer = string, sku = string, version = string }), {
      publisher = "microsoft-dsvm", offer = "ubuntu-hpc", sku = "2404", version = "latest"
    })
  }))
}

variable "voters" {
  description = "The machines of the voters."
  type = object({
    machine     = optional(string, "Standard_D2s_v5")
    disk_gb     = optional(number, 200)
    torch_build = optional(string, "cpu")
    image = optional(object({ publisher = string, offer = string, sku = string, version = string }), {
      publisher = "Canonical", offer = "ubuntu-24_04-lts", sku = "server", version = "latest"
    })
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
  description = "Where start-up scripts and the provider find Azure's services, if not at their usual addresses."
  type = object({
    metadata   = optional(string, "http://169.254.169.254")
    management = optional(string, "https://management.azure.com")
    setup      = optional(string, "")
  })
  default = {}
}
