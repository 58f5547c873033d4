<configuration>
  <crm_config>
    <cluster_property_set id="cib-bootstrap-options">
      <nvpair id="cib-bootstrap-options-have-watchdog" name="have-watchdog" value="false"/>
      <nvpair id="cib-bootstrap-options-dc-version" name="dc-version" value="3.0.0-3.0.0"/>
      <nvpair id="cib-bootstrap-options-cluster-infrastructure" name="cluster-infrastructure" value="corosync"/>
      <nvpair id="cib-bootstrap-options-cluster-name" name="cluster-name" value="lab"/>
      <nvpair id="cib-bootstrap-options-maintenance-mode" name="maintenance-mode" value="false"/>
      <nvpair id="cib-bootstrap-options-stop-all-resources" name="stop-all-resources" value="false"/>
      <nvpair id="cib-bootstrap-options-last-lrm-refresh" name="last-lrm-refresh" value="1798867583"/>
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
      <operations>
        <op id="power-start" name="start" interval="0" timeout="120s"/>
      </operations>
    </primitive>
    <group id="db">
      <primitive id="luks" class="ocf" provider="heartbeat" type="crypt">
        <instance_attributes id="luks-instance_attributes">
          <nvpair id="luks-encrypted_dev" name="encrypted_dev" value="/dev/disk/by-id/wwn-0x60014055a00000000000000000000000"/>
          <nvpair id="luks-crypt_dev" name="crypt_dev" value="plain"/>
          <nvpair id="luks-key_file" name="key_file" value="/etc/key"/>
          <nvpair id="luks-crypt_type" name="crypt_type" value="luks2"/>
        </instance_attributes>
        <operations>
          <op id="luks-start-0" name="start" interval="0s" timeout="20s"/>
          <op id="luks-stop-0" name="stop" interval="0s" timeout="20s"/>
          <op id="luks-monitor-60" name="monitor" interval="60s" timeout="120s"/>
        </operations>
      </primitive>
      <primitive id="fs" class="ocf" provider="heartbeat" type="Filesystem">
        <instance_attributes id="fs-instance_attributes">
          <nvpair id="fs-device" name="device" value="/dev/mapper/plain"/>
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
    <rsc_location id="first" rsc="db" node="node-1" score="10"/>
  </constraints>
  <rsc_defaults>
    <meta_attributes id="defaults-meta_attributes">
      <nvpair id="defaults-resource-stickiness" name="resource-stickiness" value="100"/>
    </meta_attributes>
  </rsc_defaults>
</configuration>
