<configuration>
  <crm_config>
    <cluster_property_set id="cib-bootstrap-options">
      <nvpair id="cib-bootstrap-options-have-watchdog" name="have-watchdog" value="false"/>
      <nvpair id="cib-bootstrap-options-dc-version" name="dc-version" value="3.0.0-3.0.0"/>
      <nvpair id="cib-bootstrap-options-cluster-infrastructure" name="cluster-infrastructure" value="corosync"/>
      <nvpair id="cib-bootstrap-options-cluster-name" name="cluster-name" value="lab"/>
    </cluster_property_set>
  </crm_config>
  <nodes>
    <node id="1" uname="node-1"/>
    <node id="2" uname="node-2"/>
  </nodes>
  <resources>
    <primitive id="power" class="stonith" type="fence_eps">
      <instance_attributes id="power-instance_attributes">
        <nvpair id="power-ip" name="ip" value="10.0.77.100:2379"/>
        <nvpair id="power-pcmk_host_map" name="pcmk_host_map" value="node-1:01;node-2:02"/>
      </instance_attributes>
    </primitive>
    <clone id="mirror">
      <meta_attributes id="mirror-meta_attributes">
        <nvpair id="mirror-interleave" name="interleave" value="true"/>
        <nvpair id="mirror-promotable" name="promotable" value="true"/>
        <nvpair id="mirror-notify" name="notify" value="true"/>
      </meta_attributes>
      <primitive id="drbd" class="ocf" provider="linbit" type="drbd">
        <instance_attributes id="drbd-instance_attributes">
          <nvpair id="drbd-drbd_resource" name="drbd_resource" value="db"/>
        </instance_attributes>
        <operations>
          <op id="drbd-start-0" name="start" interval="0s" timeout="240s"/>
          <op id="drbd-stop-0" name="stop" interval="0s" timeout="100s"/>
          <op id="drbd-monitor-120" name="monitor" interval="120s" timeout="120s"/>
          <op id="drbd-promote-0" name="promote" interval="0s" timeout="90s"/>
          <op id="drbd-demote-0" name="demote" interval="0s" timeout="90s"/>
          <op id="drbd-notify-0" name="notify" interval="0s" timeout="90s"/>
          <op id="drbd-monitor-60" name="monitor" interval="60s" timeout="120s" role="Promoted"/>
        </operations>
      </primitive>
    </clone>
    <group id="db">
      <primitive id="fs" class="ocf" provider="heartbeat" type="Filesystem">
        <instance_attributes id="fs-instance_attributes">
          <nvpair id="fs-device" name="device" value="/dev/drbd0"/>
          <nvpair id="fs-directory" name="directory" value="/srv/db"/>
          <nvpair id="fs-fstype" name="fstype" value="ext4"/>
        </instance_attributes>
        <operations>
          <op id="fs-start-0" name="start" interval="0s" timeout="60s"/>
          <op id="fs-stop-0" name="stop" interval="0s" timeout="60s"/>
          <op id="fs-monitor-120" name="monitor" interval="120s" timeout="240s"/>
        </operations>
      </primitive>
    </group>
  </resources>
  <constraints>
    <rsc_order id="db-after" first="mirror" first-action="promote" then="db" then-action="start"/>
    <rsc_colocation id="db-with" rsc="db" with-rsc="mirror" with-rsc-role="Promoted" score="INFINITY"/>
    <rsc_location id="first" rsc="db" node="node-1" score="10"/>
  </constraints>
  <rsc_defaults>
    <meta_attributes id="defaults-meta_attributes">
      <nvpair id="defaults-resource-stickiness" name="resource-stickiness" value="100"/>
    </meta_attributes>
  </rsc_defaults>
</configuration>
