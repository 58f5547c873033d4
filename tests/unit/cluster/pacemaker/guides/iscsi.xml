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
      <primitive id="vg" class="ocf" provider="heartbeat" type="LVM-activate">
        <instance_attributes id="vg-instance_attributes">
          <nvpair id="vg-vgname" name="vgname" value="shared"/>
          <nvpair id="vg-vg_access_mode" name="vg_access_mode" value="system_id"/>
        </instance_attributes>
        <operations>
          <op id="vg-start-0" name="start" interval="0s" timeout="90s"/>
          <op id="vg-stop-0" name="stop" interval="0s" timeout="90s"/>
          <op id="vg-monitor-180" name="monitor" interval="180s" timeout="540s"/>
        </operations>
      </primitive>
      <primitive id="subsystem" class="ocf" provider="heartbeat" type="nvmet-subsystem">
        <instance_attributes id="subsystem-instance_attributes">
          <nvpair id="subsystem-nqn" name="nqn" value="db"/>
        </instance_attributes>
        <operations>
          <op id="subsystem-start-0" name="start" interval="0s" timeout="10s"/>
          <op id="subsystem-stop-0" name="stop" interval="0s" timeout="10s"/>
          <op id="subsystem-monitor-60" name="monitor" interval="60s" timeout="60s"/>
        </operations>
      </primitive>
      <primitive id="namespace" class="ocf" provider="heartbeat" type="nvmet-namespace">
        <instance_attributes id="namespace-instance_attributes">
          <nvpair id="namespace-nqn" name="nqn" value="db"/>
          <nvpair id="namespace-namespace_id" name="namespace_id" value="1"/>
          <nvpair id="namespace-backing_path" name="backing_path" value="/dev/shared/more"/>
        </instance_attributes>
        <operations>
          <op id="namespace-start-0" name="start" interval="0s" timeout="10s"/>
          <op id="namespace-stop-0" name="stop" interval="0s" timeout="10s"/>
          <op id="namespace-monitor-60" name="monitor" interval="60s" timeout="60s"/>
        </operations>
      </primitive>
      <primitive id="target" class="ocf" provider="heartbeat" type="iSCSITarget">
        <instance_attributes id="target-instance_attributes">
          <nvpair id="target-iqn" name="iqn" value="iqn.2026-11.example.lab:service"/>
          <nvpair id="target-implementation" name="implementation" value="lio-t"/>
          <nvpair id="target-portals" name="portals" value="0.0.0.0:3261"/>
        </instance_attributes>
        <operations>
          <op id="target-start-0" name="start" interval="0s" timeout="120s"/>
          <op id="target-stop-0" name="stop" interval="0s" timeout="120s"/>
          <op id="target-monitor-120" name="monitor" interval="120s" timeout="120s"/>
        </operations>
      </primitive>
      <primitive id="unit1" class="ocf" provider="heartbeat" type="iSCSILogicalUnit">
        <instance_attributes id="unit1-instance_attributes">
          <nvpair id="unit1-target_iqn" name="target_iqn" value="iqn.2026-11.example.lab:service"/>
          <nvpair id="unit1-lun" name="lun" value="1"/>
          <nvpair id="unit1-path" name="path" value="/dev/shared/db"/>
          <nvpair id="unit1-implementation" name="implementation" value="lio-t"/>
        </instance_attributes>
        <operations>
          <op id="unit1-start-0" name="start" interval="0s" timeout="120s"/>
          <op id="unit1-stop-0" name="stop" interval="0s" timeout="120s"/>
          <op id="unit1-monitor-120" name="monitor" interval="120s" timeout="120s"/>
        </operations>
      </primitive>
      <primitive id="unit2" class="ocf" provider="heartbeat" type="iSCSILogicalUnit">
        <instance_attributes id="unit2-instance_attributes">
          <nvpair id="unit2-target_iqn" name="target_iqn" value="iqn.2026-11.example.lab:service"/>
          <nvpair id="unit2-lun" name="lun" value="2"/>
          <nvpair id="unit2-path" name="path" value="/dev/disk/by-id/wwn-0x60014055a00000000000000000000001"/>
          <nvpair id="unit2-implementation" name="implementation" value="lio-t"/>
        </instance_attributes>
        <operations>
          <op id="unit2-start-0" name="start" interval="0s" timeout="120s"/>
          <op id="unit2-stop-0" name="stop" interval="0s" timeout="120s"/>
          <op id="unit2-monitor-120" name="monitor" interval="120s" timeout="120s"/>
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
