variable "cloud" {
  description = "aws, gcp or azure."
  type        = string
}

variable "name" {
  description = "The cluster's id."
  type        = string
  validation {
    condition     = can(regex("^[a-z]([a-z0-9-]{0,14}[a-z0-9])?$", var.name)) && !strcontains(var.name, "-host")
    error_message = "name must be up to 16 lowercase letters, digits and hyphens, begin with a letter, and not contain \"-host\"."
  }
}

variable "wheel" {
  description = "The path of DistroML's wheel."
  type        = string
  validation {
    condition     = can(regex("^distroml-[0-9][0-9a-z.]*-py3-none-any\\.whl$", basename(var.wheel))) && fileexists(var.wheel)
    error_message = "wheel must be the path of a file such as dist/distroml-0.6.0-py3-none-any.whl; build it with 'pip wheel --no-deps -w dist .'."
  }
}

variable "network" {
  description = "The addresses of the private network."
  type        = string
  validation {
    condition     = try(cidrsubnet(var.network, 0, 0) == var.network && cidrnetmask(var.network) != "" && tonumber(split("/", var.network)[1]) >= 16 && tonumber(split("/", var.network)[1]) <= 22, false)
    error_message = "network must be an IPv4 network of size /16 to /22, such as 10.40.0.0/16."
  }
}

variable "zones" {
  description = "The zones of the three voters."
  type        = list(string)
  validation {
    condition     = length(var.zones) == 3 && length(distinct(var.zones)) == 3
    error_message = "zones must name three different zones, one for each voter."
  }
}

variable "zone_prefix" {
  description = "What the label zone has before the zone's name."
  type        = string
  default     = ""
}

variable "voter_subnets" {
  description = "For each voter, which eighth of the network it is in."
  type        = list(number)
  default     = [0, 0, 0]
}

variable "voter_torch_build" {
  description = "The voters' --torch-build."
  type        = string
}

variable "pools" {
  description = "The pools, by name."
  type        = map(object({ zone = string, torch_build = string }))
  validation {
    condition     = alltrue([for name in keys(var.pools) : can(regex("^[a-z]([a-z0-9-]{0,30}[a-z0-9])?$", name))])
    error_message = "The name of each of pools must be up to 32 lowercase letters, digits and hyphens, and begin with a letter."
  }
  validation {
    condition     = alltrue([for pool in var.pools : contains(var.zones, pool.zone)])
    error_message = "The zone of each of pools must be one of zones."
  }
}

variable "settings" {
  description = "Further settings of all nodes."
  type        = map(string)
  validation {
    condition = length(setintersection(keys(var.settings), [
      "admin_token_file", "advertise", "auth", "cluster_id", "cluster_key_file", "data_dir", "http", "https_cert", "https_key", "insecure",
      "join", "labels", "listen", "name", "notice_file", "notice_vm_name", "peers", "provider_command", "slots",
    ])) == 0
    error_message = "settings cannot have a node's name, addresses, keys, data_dir, notices or provider; give slots and labels to 'distroml pool set'."
  }
}

variable "host_settings" {
  description = "Defaults that this cloud needs on the hosts of pools."
  type        = map(string)
  default     = {}
}

variable "extras" {
  description = "The extras to install."
  type        = list(string)
}

variable "api_names" {
  description = "Further host names of the API."
  type        = list(string)
}

variable "metadata" {
  description = "The URL of the metadata service."
  type        = string
}

variable "functions" {
  description = "For voter and host, bash that defines 'fetch KEY FILE' and 'own_address'."
  type        = object({ voter = string, host = string })
}

variable "environment" {
  description = "For voter and host, the variables of the node's process."
  type        = object({ voter = map(string), host = map(string) })
}

variable "provider_settings" {
  description = "What the provider has to know about this cloud."
  type        = any
}

variable "fixed" {
  description = "Further values whose change would replace all voters."
  type        = map(string)
}
