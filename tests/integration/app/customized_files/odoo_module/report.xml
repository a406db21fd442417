<odoo>
    <template id="sheet"><t t-foreach="docs" t-as="lead">Region: <t t-out="lead.region"/></t></template>
    <record id="sheet_report" model="ir.actions.report">
        <field name="name">Sheet</field>
        <field name="model">crm.lead</field>
        <field name="report_type">qweb-text</field>
        <field name="report_name">regions.sheet</field>
    </record>
</odoo>
