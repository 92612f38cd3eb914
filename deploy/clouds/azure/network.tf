# No machine has a public address. Packages come through a NAT gateway, and the storage accounts are reached without it.

resource "azurerm_virtual_network" "own" {
  name                = var.name
  resource_group_name = local.group
  location            = var.region
  address_space       = [var.network]
}

# Two, so that no host takes the address of a voter that is being replaced.
resource "azurerm_subnet" "own" {
  for_each                        = { voters = cidrsubnet(var.network, 3, 0), hosts = cidrsubnet(var.network, 1, 1) }
  name                            = each.key
  resource_group_name             = local.group
  virtual_network_name            = azurerm_virtual_network.own.name
  address_prefixes                = [each.value]
  service_endpoints               = ["Microsoft.Storage"]
  default_outbound_access_enabled = false
}

resource "azurerm_public_ip" "nat" {
  name                = "${var.name}-nat"
  resource_group_name = local.group
  location            = var.region
  allocation_method   = "Static"
  sku                 = "Standard"
}

resource "azurerm_nat_gateway" "own" {
  name                = var.name
  resource_group_name = local.group
  location            = var.region
}

resource "azurerm_nat_gateway_public_ip_association" "own" {
  nat_gateway_id       = azurerm_nat_gateway.own.id
  public_ip_address_id = azurerm_public_ip.nat.id
}

resource "azurerm_subnet_nat_gateway_association" "own" {
  for_each       = azurerm_subnet.own
  subnet_id      = each.value.id
  nat_gateway_id = azurerm_nat_gateway.own.id
}

resource "azurerm_network_security_group" "nodes" {
  name                = "${var.name}-nodes"
  resource_group_name = local.group
  location            = var.region
}

resource "azurerm_network_security_rule" "inbound" {
  for_each = {
    # Peer links, and ranks on any port.
    nodes   = { priority = 100, access = "Allow", protocol = "*", ports = ["0-65535"], from = flatten([for subnet in azurerm_subnet.own : subnet.address_prefixes]) }
    clients = { priority = 200, access = "Allow", protocol = "Tcp", ports = ["22", "8101"], from = concat([var.network], var.client_networks) }
    # Azure's default rules would open every port to peered networks.
    others = { priority = 4096, access = "Deny", protocol = "*", ports = ["0-65535"], from = ["0.0.0.0/0"] }
  }
  name                        = each.key
  resource_group_name         = local.group
  network_security_group_name = azurerm_network_security_group.nodes.name
  direction                   = "Inbound"
  priority                    = each.value.priority
  access                      = each.value.access
  protocol                    = each.value.protocol
  source_address_prefixes     = each.value.from
  source_port_range           = "*"
  destination_address_prefix  = "*"
  destination_port_ranges     = each.value.ports
}

resource "azurerm_subnet_network_security_group_association" "own" {
  for_each                  = azurerm_subnet.own
  subnet_id                 = each.value.id
  network_security_group_id = azurerm_network_security_group.nodes.id
}
